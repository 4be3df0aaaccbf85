"""The jobs of the README and the guide train through a series of faults, to the bits of a job without perdure."""

import faulthandler
import shutil
import subprocess
import sys
from functools import partial

import pytest

from ...integrations.megatron import slurm_jobs
from ...integrations.megatron.conftest import temporary  # noqa: F401
from ...suites import in_release
from ..harness import SlurmJob, node_daemon
from ..readme import submitted_in_container, submitted_plainly, user_environment
from .schedule import Fault, Kind, draw
from .trial import WITHIN_S, assert_same_bits, bridge_job_in, put_script, run_trial

pytestmark = [pytest.mark.timed, pytest.mark.timeout(7200)]

VARIANTS = {"plain": submitted_plainly, "container": submitted_in_container}
SAVES = 'save = "checkpoints"\nsave_interval = 20\nmost_recent_k = 3\n'
LONG = 21
TRAINING_S_PER_FAULT = 60
"""The training must outlast its faults. The time limit needs twice as much, and most kinds far less."""


@pytest.fixture(autouse=True)
def _local_cluster():
    if node_daemon("n0") is None or not shutil.which("bindfs"):
        pytest.skip("needs bindfs, and a cluster whose nodes are daemons on this machine")
    faulthandler.cancel_dump_traceback_later()  # a long seed outlasts the usual timeout


def length_of(faults, *, step_s):
    steps = TRAINING_S_PER_FAULT * (len(faults) + 2) // step_s
    return steps, {"STEPS": str(steps), "STEP_S": str(step_s)}


def train_small_model(tmp_path, variant, faults):
    steps, length = length_of(faults, step_s=1)
    env = user_environment() | length | {"GLOO_SOCKET_IFNAME": "lo"}
    job = SlurmJob(tmp_path / "job")
    put_script(job.folder, "small_trainer.py", SAVES)
    run_trial(job, partial(VARIANTS[variant], job, nodes=2, nproc=1), env, faults)

    plain = tmp_path / "plain"
    put_script(plain, "small_trainer.py")
    (plain / "hurry").touch()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command = [*torchrun, "--nproc-per-node=2", "--log-dir=torchrun", "train.py"]
    subprocess.run(command, cwd=plain, env=env, check=True, timeout=WITHIN_S)
    assert_same_bits(job.folder, plain, steps)


@pytest.mark.parametrize("variant", ["plain", in_release("container")])
def test_a_preempted_job_whose_save_outlasts_the_grace_time_loses_no_step(tmp_path, variant):
    train_small_model(tmp_path, variant, [Fault(Kind.PREEMPTION)])


@pytest.mark.parametrize(
    ("variant", "seed", "count"), [("container", 11, 2), in_release("plain", 1, LONG), in_release("container", 2, LONG)]
)
def test_a_small_model(tmp_path, variant, seed, count):
    train_small_model(tmp_path, variant, draw(seed, count))


@pytest.mark.stub
@pytest.mark.release
def test_bridge(gpus, temporary, tmp_path):  # noqa: F811
    faults = draw(3, LONG)
    steps, length = length_of(faults, step_s=5)
    env = slurm_jobs.wheel_environment(gpus, temporary, tmp_path) | length
    job = bridge_job_in(tmp_path / "job")
    arguments = ['["none"]']  # without any event, the script saves no checkpoints
    run_trial(job, partial(submitted_plainly, job, nodes=2, nproc=1, arguments=arguments), env, faults)

    plain = bridge_job_in(tmp_path / "plain")
    (plain.folder / "hurry").touch()
    slurm_jobs.run_as_it_is(plain, env)
    assert_same_bits(job.folder, plain.folder, steps)
