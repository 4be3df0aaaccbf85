"""Real jobs that share a checkpoint directory, or find only a part of their local checkpoints."""

import signal

import pytest

from perdure.checkpoint_io.directory.claim import CLAIM, EVICTED
from perdure.checkpoint_io.directory.unconfirmed import UNCONFIRMED

from ...mentions import Mentions
from ...suites import in_release
from ..cluster import kill_controller
from ..processes import kill_all_with, signal_all_with

TWO = {"nodes": ("n0", "n1"), "nproc": 1}


def durable(tmp_path):
    return {"save": tmp_path / "saves"}


def local(tmp_path):
    return {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 5}


def kill(job):
    kill_all_with(job.mark)
    for process in job.processes():
        process.wait(120)


@pytest.mark.parametrize("tier", [in_release(durable), local])
def test_a_second_job_is_refused_even_while_the_owner_has_no_controller(launch, tmp_path, tier):
    options = {**TWO, **tier(tmp_path), "env": {"PERDURE_JOB": "train"}, "controller_timeout": 120}
    first = launch(**options)
    first.wait_round(0)
    kill_controller(first)
    second = launch(**options)
    assert second.wait_end() == 96
    assert second.events("entered") == []
    assert "job train (host " in second.reason()
    assert f"run directory {first.run_dir})" in second.reason()
    first.start_controller()
    first.wait_log("controller_back")
    assert first.finish() == 0
    first.assert_rounds(1)


@pytest.mark.release
def test_one_of_two_jobs_that_start_together_runs(launch, tmp_path):
    jobs = [launch(**TWO, **durable(tmp_path), **local(tmp_path)) for _ in range(2)]
    for job in jobs:
        job.wait_for(lambda job=job: job.events("entered") or job.log("ending"), "a start or a refusal")
    assert sorted(job.finish() for job in jobs) == [0, 96]


@pytest.mark.release
def test_a_suspended_owner_keeps_the_directory_and_a_killed_one_does_not(launch, tmp_path):
    options = {"nproc": 1, **durable(tmp_path), **local(tmp_path)}
    first = launch(**options)
    first.wait_round(0)
    signal_all_with(first.mark, signal.SIGSTOP)
    assert launch(**options).wait_end() == 96
    kill(first)
    third = launch(**options)
    third.wait_round(0)
    assert third.finish() == 0


def test_an_owner_that_was_evicted_stops(launch, tmp_path):
    job = launch(nproc=1, **durable(tmp_path))
    job.wait_round(0)
    (claim,) = (tmp_path / "saves").glob(f"{CLAIM}*")
    claim.rename(f"{claim}{EVICTED}")
    assert job.wait_end() == 96
    assert "took over" in job.reason()


SAVES_ONCE = """
import torch

@perdure.resilient
def train(round):
    state = {f"w{round.rank}": torch.zeros(4)}
    emit("resumed", round, step=round.checkpointer.restore(state))
    if round.resume is None and str(round.rank) in os.environ["SAVING_RANKS"]:
        round.checkpointer.save(5, state).wait(60)
    emit("saved", round)
    wait_flag("release", round)

train()
"""


def start(launch, tmp_path, saving_ranks="", **options):
    return launch(SAVES_ONCE, **TWO, **local(tmp_path), respawn=False, env={"SAVING_RANKS": saving_ranks}, **options)


def resumed_step(job):
    (step,) = {event.more["step"] for event in job.wait_round(0, "resumed").values()}
    assert job.finish() == 0
    return step


def test_a_missing_disk_stops_the_job_until_it_is_back(launch, tmp_path):
    first = start(launch, tmp_path, "01")
    first.wait_round(0, "saved")
    first.wait_for(lambda: not list(tmp_path.glob(f"local/*/{UNCONFIRMED}")), "the confirmation")
    assert first.finish() == 0
    disk = tmp_path / "local" / "n1"
    disk.rename(tmp_path / "unmounted")

    second = start(launch, tmp_path)
    assert second.wait_end() == 95
    assert second.reason() == Mentions("step 5", "rank 1", "with shards: n0", "without any shard: n1")
    assert "--on-partial-checkpoint=start_over" in second.output("controller")

    disk.rename(tmp_path / "mount point")
    (tmp_path / "unmounted").rename(disk)
    assert resumed_step(start(launch, tmp_path)) == 5


@pytest.mark.release
def test_a_job_that_was_killed_during_its_first_checkpoint_starts_again(launch, tmp_path):
    first = start(launch, tmp_path, "0")
    first.wait_round(0, "saved")
    kill(first)
    assert list(tmp_path.glob("local/n0/iter_0000005*/__0.shard"))
    second = start(launch, tmp_path)
    assert resumed_step(second) is None
    assert len(second.log("save_unfinished")) == 1
