"""After a lost process, a job with replicated local checkpoints restarts while its standby checkpoint is written."""

import os
import signal

import pytest

from .held_jobs import holds, release, wait_before
from .jobs import DEADLINE_S, SHORT, options, reports, resumed_from, weights
from .writer_jobs import LOCAL

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

STEP = 9
CHECKPOINT = LOCAL | {"non_persistent_save_interval": 6, "save_interval": 500, "async_save": False}


@pytest.mark.parametrize("fails", [True, pytest.param(False, marks=pytest.mark.release)])
def test_the_next_round_restores_from_memory_whatever_becomes_of_the_write(pretrain, undisturbed, fails):
    given = options("dp", holds(STEP), train=SHORT, checkpoint=CHECKPOINT)
    job = pretrain(given, script="held_write_job.py", nproc=1, nodes=("n0", "n1"), replication=1, standby_interval=1)
    wait_before(job, STEP)
    job.wait_for(lambda: len(list(job.home.glob("local/**/__*.shard"))) == 4, "the copies of step 6", DEADLINE_S)
    os.kill(reports(job, "begin")[0]["pid"], signal.SIGKILL)
    release(job, STEP)
    job.wait_log("recovered")
    assert job.log("write_wait") == []

    if fails:
        job.set_flag("full")
    job.set_flag("release")
    job.wait_log("save_failed" if fails else "local_save", "step 8")
    (job.home / "restore").touch()
    assert job.wait_end(DEADLINE_S) == 0
    assert (resumed_from(job), job.log("lost_work")) == ([0, 8], [])
    assert list(job.log("restored")[0]["sources"]) == ["memory"]
    assert weights(job) == undisturbed(train=SHORT)
