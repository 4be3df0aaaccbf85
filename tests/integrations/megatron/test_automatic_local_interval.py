"""The automatic local interval decides all copies of a job whose durable checkpoints Megatron writes itself."""

import pytest

from ...mentions import Mentions
from ...suites import in_release
from .jobs import options, resumed_from, weights
from .test_checkpoint_features import needing
from .test_standbys_with_megatrons_writer import run_features
from .writer_jobs import LOCAL, lines, run

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

TRAIN = {"train_iters": 22}
KILLED_STEP = 20
CHECKPOINT = LOCAL | {"non_persistent_save_interval": "auto", "fully_parallel_save": False, "save_interval": 500}
FAULTS = (f"barrier:{KILLED_STEP}", f"kill:0:{KILLED_STEP}")


def test_a_kill_loses_no_more_than_the_stated_risk(pretrain, undisturbed):
    job = run(pretrain, options("dp", FAULTS, train=TRAIN, checkpoint=CHECKPOINT), standby_interval="auto")
    assert lines(job, "standby checkpoints use Megatron's local save")
    assert job.log("local_save")[0]["step"] < KILLED_STEP
    assert job.log("at_risk")[0]["process_steps"] < 500
    assert resumed_from(job)[1] >= 5, "the first steps are all copied"
    assert not job.log("lost_work")
    assert weights(job) == undisturbed(train=TRAIN)


@pytest.mark.parametrize("is_perdures_writer", [True, in_release(False)])
def test_the_first_stated_risk_follows_the_measurements(pretrain, is_perdures_writer):
    given = options(
        "dp", train={"train_iters": 45}, checkpoint=CHECKPOINT | {"fully_parallel_save": is_perdures_writer}
    )
    job = run(pretrain, given, nproc=1, standby_interval="auto")
    texts = [line["text"] for line in job.log()]
    chosen = lines(job, "non_persistent_save_interval: 1 ->")[0]
    assert texts.index(chosen) < texts.index(job.log("at_risk")[0]["text"])


def test_a_lack_of_gpu_memory_switches_no_checkpoints_off(pretrain, undisturbed):
    given = options("dp", FAULTS, train=TRAIN, checkpoint=CHECKPOINT)
    job = run_features(
        pretrain, given | needing("full_gpu_in_first_round", "full_gpu_in_first_load"), standby_interval=1
    )
    assert lines(job, "standby checkpoints begin later") == [Mentions("out of memory")]
    skipped = job.log("save_failed")[0]
    assert (skipped["tier"], skipped["skipped"], skipped["text"]) == ("local", True, Mentions("out of memory"))
    assert lines(job, "cannot load this standby checkpoint")
    assert resumed_from(job) == [0, KILLED_STEP - 1]
    assert weights(job) == undisturbed(train=TRAIN)
