"""The automatic local interval decides all copies of a job whose durable checkpoints Megatron writes itself."""

import pytest

from .jobs import options, resumed_from, weights
from .writer_jobs import LOCAL, lines, run

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

TRAIN = {"train_iters": 22}
KILLED_STEP = 20


def test_a_kill_loses_no_more_than_the_stated_risk(pretrain, undisturbed):
    checkpoint = LOCAL | {"non_persistent_save_interval": "auto", "fully_parallel_save": False, "save_interval": 500}
    faults = (f"barrier:{KILLED_STEP}", f"kill:0:{KILLED_STEP}")
    job = run(pretrain, options("dp", faults, train=TRAIN, checkpoint=checkpoint), standby_interval="auto")
    assert lines(job, "standby checkpoints use Megatron's local save")
    assert job.log("local_save")[0]["step"] < KILLED_STEP
    assert job.log("at_risk")[0]["process_steps"] < 500
    assert resumed_from(job)[1] >= 5, "the first steps are all copied"
    assert not job.log("lost_work")
    assert weights(job) == undisturbed(train=TRAIN)
