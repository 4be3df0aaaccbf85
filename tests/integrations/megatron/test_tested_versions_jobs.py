"""Each tested version of Bridge and Megatron-LM goes through a failed save, a kill and a second job.

All jobs keep Megatron's writer, which is the only one for Megatron-LM before 0.21.
"""

import pytest
import torch

from perdure.integrations.megatron.tested_versions import RELEASES

from .jobs import DEADLINE_S, options, resumed_from, tracked_step, weights
from .releases import old_of

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

MEGATRON_LM = "any_megatron_lm.py"
FAULTS = ["break_shard:0:4", "kill:1:7", "break_shard:0:9"]
"""The save of step 4 is retried at step 6. The first job exits after step 7, and step 9 is the last."""
SAVES = "--save checkpoints --load checkpoints"
WITH_TRAIN_STATE = next(each for each in RELEASES if each.core.startswith("0.20."))


def run(pretrain, given, **arguments):
    job = pretrain(given, **arguments)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


def run_two_jobs(pretrain, given, **arguments):
    """Check what the jobs with `FAULTS` have saved and loaded, and return the second one."""
    for failed, stored in ((4, [6, 7]), (9, [6, 7, 8, 9])):
        job = run(pretrain, given, standby_interval="off", **arguments)
        assert job.log("save_failed")[-1]["step"] == failed
        assert sorted(int(each.name[5:]) for each in job.home.glob("checkpoints/iter_*")) == stored
        assert tracked_step(job) == stored[-1]
    assert resumed_from(job) == [0, 6, 7]
    return job


@release
@pytest.mark.parametrize("version", RELEASES, ids=lambda version: version.bridge)
def test_bridge(pretrain, undisturbed, version):
    train = {"train_iters": 9}
    checkpoint = {"fully_parallel_save": False, "async_save": False}
    given = options("dp", FAULTS, train=train | {"exit_interval": 7}, checkpoint=checkpoint)
    given |= {"script": "checkpoint_job.py"}
    job = run_two_jobs(pretrain, given, script="full_disk_job.py", old=old_of(version))
    assert weights(job) == undisturbed(train=train, old=old_of(version))


@release
@pytest.mark.parametrize("version", RELEASES, ids=lambda each: each.core)
def test_megatron_lm(pretrain, plain, version):
    saves = f"{SAVES} --save-interval 4 --no-ckpt-fully-parallel-save --exit-interval 7 --log-progress"
    given = {"arguments": f"--train-samples 36 {saves}", "faults": FAULTS}
    job = run_two_jobs(pretrain, given, script=MEGATRON_LM, old=old_of(version))
    assert weights(job) == weights(plain({"arguments": "--train-samples 36"}, script=MEGATRON_LM, old=old_of(version)))
    progress = (job.home / "checkpoints/progress.txt").read_text()
    assert progress.count("Starting job") == 3
    assert "Saved checkpoint\tIteration: 6" in progress
    assert "Saved checkpoint\tIteration: 4" not in progress


@pytest.mark.parametrize(
    "version", [WITH_TRAIN_STATE, pytest.param(RELEASES[-1], marks=release)], ids=lambda version: version.core
)
def test_a_job_continues_where_plain_megatron_lm_0_20_has_resumed(pretrain, plain, version):
    """The `TrainState` of step 2 counts only the one step of the second job."""
    arguments = f"--train-iters 3 {SAVES} --save-interval 1 --exit-interval 1 --global-batch-size 2"
    common = {"script": MEGATRON_LM, "nproc": 1, "home": "home"}
    for _ in range(2):
        job = plain({"arguments": arguments}, old=old_of(WITH_TRAIN_STATE), **common)
    train_state = job.home / "checkpoints/latest_train_state.pt"
    assert (tracked_step(job), torch.load(train_state)["step"]) == (2, 1)

    job = run(pretrain, {"arguments": arguments}, old=old_of(version), **common)
    assert (resumed_from(job), tracked_step(job)) == ([0, 1, 2], 3)
    counts = torch.load(train_state)
    assert (counts["step"], counts["consumed_train_samples"]) == (3, 6)
