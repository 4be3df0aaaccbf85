"""`perdure run --nproc N pretrain.py` takes a Bridge job through an exception, a kill and a time limit.

The script saves only its last step. Every step must have the samples and the bits of plain Bridge.
"""

import signal

import pytest

from ...suites import in_release
from .fp8_jobs import EXPERTS, fp8_options, states
from .jobs import DEADLINE_S, TWO_STAGES, resumed_from, tracked_step

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "unedited_job.py"
EXCEPTION = 9
KILL = 12
TIME_LIMIT = 13
TRAIN = {"train_iters": 18}
BIASED_EXPERTS = EXPERTS | {"moe_router_score_function": "sigmoid", "moe_router_enable_expert_bias": True}


@pytest.mark.parametrize(
    ("recipe", "model", "has_lora", "nproc", "old"),
    [
        pytest.param("delayed", TWO_STAGES, False, 2, False, id="fp8"),
        pytest.param("bf16", TWO_STAGES, False, 4, False, id="bf16", marks=[pytest.mark.release, pytest.mark.gpus(4)]),
        in_release("bf16", BIASED_EXPERTS, True, 2, "0.6", id="lora"),
    ],
)
def test_a_job_survives_with_the_samples_and_bits_of_plain_bridge(pretrain, plain, recipe, model, has_lora, nproc, old):
    machine = {"script": SCRIPT, "nproc": nproc, "old": old}
    checkpoint = {}
    if has_lora:
        base = plain(fp8_options(recipe, model=model, train={"train_iters": 3}), home="base", **machine)
        checkpoint["pretrained_checkpoint"] = str(base.home / "checkpoints")
    given = fp8_options(recipe, model=model, train=TRAIN, checkpoint=checkpoint) | {"lora": has_lora}
    expected = states(plain(given, **machine))
    given["faults"] = [f"raise:1:{EXCEPTION}", f"kill:0:{KILL}", f"hold:0:{TIME_LIMIT}"]

    def submit():
        """The run directory only shows the harness where the log is."""
        return pretrain(given, launcher=lambda order: ["--nproc", str(nproc), "--run-dir=run"], **machine)

    job = submit()
    job.wait_for((job.home / f"hold:0:{TIME_LIMIT}").exists, "the step of the time limit", 3 * DEADLINE_S)
    job.agents["n0"].send_signal(signal.SIGUSR1)
    job.wait_for(lambda: "all ranks stop after" in job.output(), "the stop", DEADLINE_S)
    (job.home / f"release:{TIME_LIMIT}").touch()
    assert job.wait_end(DEADLINE_S) == 75, job.output()[-6000:]
    last_step = max(step for _, step in states(job))
    assert tracked_step(job) == last_step

    job = submit()
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    start, after_exception, after_kill, after_time_limit = resumed_from(job)
    assert 0 == start < after_exception <= after_kill
    assert after_time_limit == last_step
    assert states(job) == expected
