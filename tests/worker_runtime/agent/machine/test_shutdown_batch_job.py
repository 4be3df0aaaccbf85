"""Slurm sends SIGTERM to a batch job at each end of a grace time, so only a third one is a user's demand."""

from signal import SIGINT, SIGTERM, SIGUSR1

import pytest

from perdure.protocol.host.slurm import is_batch_job
from perdure.protocol.messages.controller_agent import StopRequest
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.machine import AgentMachine
from perdure.worker_runtime.agent.machine.reconcile import JobTerms

from .driving import run_order

SETTINGS = Settings(save="/save", non_persistent_local_ckpt_dir="/local")
GRACE = [(SIGTERM, 10.0), (SIGTERM, 18.0)]


@pytest.mark.parametrize(
    ("in_batch_job", "signals", "is_forced"),
    [
        (True, GRACE, False),
        (True, [(SIGTERM, 10.0), (SIGTERM, 10.2), (SIGTERM, 18.0), (SIGTERM, 18.2)], False),
        (True, [(SIGUSR1, 5.0), *GRACE], False),
        (True, [*GRACE, (SIGTERM, 20.0)], True),
        (True, [*GRACE, (SIGINT, 18.1)], True),
        (True, [(SIGINT, 10.0), (SIGINT, 10.1)], True),
        (False, GRACE, True),
    ],
    ids=["grace", "duplicates", "after_a_warning", "third", "then_ctrl_c", "ctrl_c_twice", "elsewhere"],
)
def test_which_signals_give_up_the_checkpoint(in_batch_job, signals, is_forced):
    agent = AgentMachine("n0", JobTerms("job", SETTINGS), 2, in_batch_job=in_batch_job)
    agent.start(0.0)
    agent.welcomed(1, SETTINGS)
    agent.directed(1, run_order(0), 1.0)
    actions = [action for number, now in signals for action in agent.signalled(number, None, now)]
    requests = [action for action in actions if isinstance(action, StopRequest)]
    assert requests
    assert any(request.is_second for request in requests) is is_forced
    assert agent.job.is_over is is_forced


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"SLURM_JOB_ID": "7", "ENVIRONMENT": "BATCH"}, True),
        ({"SLURM_JOB_ID": "7", "SLURM_EXPORT_ENV": "NONE"}, True),
        ({"SLURM_JOB_ID": "7"}, False),
        ({"ENVIRONMENT": "BATCH"}, False),
    ],
    ids=["sbatch", "sbatch_without_exports", "salloc_or_srun", "another_scheduler"],
)
def test_a_batch_job_is_known_by_its_environment(environ, expected):
    assert is_batch_job(environ) is expected
