"""What every Megatron job gets from `Pretraining`, shown with the Megatron-LM and the Bridge that CI has."""

import pytest

from perdure.integrations.megatron.tested_versions import NEWEST
from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ...suites import in_release
from .jobs import DEADLINE_S, SHORT, options, processes, reports, resumed_from, weights
from .lm_jobs import run

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SAVES = "--save checkpoints --save-interval 2"


@pytest.mark.parametrize(
    ("name", "hook"),
    [
        in_release("setup_model_and_optimizer", "its set-up"),
        ("on_training_step_start", "the start of a step"),
        ("checkpoint_and_decide_exit", "the end of a step"),
    ],
)
def test_a_renamed_hook_ends_the_job_in_its_first_round(pretrain, name, hook):
    job = run(pretrain, {"arguments": SAVES, "renamed_hook": name}, ExitCode.USAGE, nproc=1)
    assert job.reason() == Mentions("Megatron-LM", NEWEST.core, hook, "--plain")
    assert resumed_from(job) == [0]
    assert not list(job.home.glob("checkpoints/iter_*"))


def test_a_callback_may_step_the_optimizer_and_the_users_timeout_for_experts_stays(pretrain):
    given = {"arguments": f"{SAVES} --train-iters 2", "warms_up": True}
    job = run(pretrain, given, nproc=1, env={"NCCL_EP_TIMEOUT_MS": "5000"})
    assert [each["expert_timeout_ms"] for each in reports(job, "end")] == ["5000"]


def test_the_launcher_turns_in_process_restarts_on_and_raises_the_timeout_for_experts(pretrain, undisturbed):
    given = options("dp", ["raise:0:6"], train=SHORT, dist={"distributed_timeout_minutes": 120})
    job = pretrain(given, restart_mode="in_process")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert (len(resumed_from(job)), processes(job)) == (2, 2)
    assert min(int(each["expert_timeout_ms"]) for each in reports(job, "begin")) > 120 * 60 * 1000
    assert weights(job) == undisturbed(train=SHORT)
