"""Real jobs in which a worker of Megatron's asynchronous saves dies."""

import os

import pytest

from ...mentions import Mentions
from .jobs import DEADLINE_S, IN_PROCESS, SHORT, options, resumed_from, tracked_step, weights
from .lm_jobs import OVERLAPS
from .lm_jobs import SCRIPT as MEGATRON_LM
from .writer_jobs import lines, steps

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

ASYNC = {"fully_parallel_save": False, "async_save": True}
"""Checkpoint options that keep Bridge's writer."""
MEGATRON_LM_ASYNC = (
    "--save checkpoints --save-interval 4 --dist-ckpt-optim-fully-reshardable --async-save --use-persistent-ckpt-worker"
)
"""Arguments that keep Megatron-LM's writer."""


def run(pretrain, given, code=0, **settings):
    job = pretrain(given, script="worker_job.py", **settings)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    assert steps(job) == sorted(int(each.name[5:]) for each in job.home.glob("checkpoints/iter_*"))
    return job


def set_aside(job):
    return sorted(os.listdir(job.home / "checkpoints" / "superseded"))


@pytest.mark.parametrize("old", [False, pytest.param("0.6", marks=release)])
def test_an_idle_worker_is_replaced_and_a_busy_one_costs_no_step(pretrain, undisturbed, old):
    faults = ["kill_worker:1:2", "block_write:0:8", "kill_worker:0:9"]  # only the second rank gets a new queue
    given = options("dp", faults, train=SHORT, checkpoint=ASYNC)
    job = run(pretrain, given, standby_interval="off", old=old)
    assert lines(job, "no save was pending") == [Mentions("SIGKILL")]
    assert lines(job, "are lost") == [Mentions("save worker", "SIGKILL")]
    assert (resumed_from(job), weights(job)) == ([0, 9], undisturbed(train=SHORT, old=old))
    assert (steps(job), set_aside(job)) == ([4, 9, 10], [])
    assert lines(job, "3 of 4 checkpoints committed")


@release
@pytest.mark.parametrize("restart", [{}, {"inprocess_restart": IN_PROCESS}])
def test_a_save_is_repeated_if_its_worker_dies_in_the_copy(pretrain, undisturbed, restart):
    faults = ["kill_manager:0:2", "kill_in_copy:1:4", "kill_in_copy:0:10"]
    job = run(pretrain, options("dp", faults, train=SHORT, checkpoint=ASYNC, **restart))
    assert (resumed_from(job), weights(job)) == ([0, 4], undisturbed(train=SHORT))
    # On a busy machine, the save of step 8 is still pending when its worker dies.
    assert steps(job) in ([4, 8, 10], [4, 10])
    assert tracked_step(job) == 10


@release
@pytest.mark.parametrize("faults", [["kill_worker:0:3"], ["block_write:0:2", "kill_worker:0:3"]])
def test_a_preemption_still_saves(pretrain, faults):
    given = options("dp", ["preempt:0:3", *faults], train=SHORT, checkpoint=ASYNC | {"save_interval": 2})
    job = run(pretrain, given, code=143, nproc=1, standby_interval="off")
    assert tracked_step(job) >= 3
    assert lines(job, "SIGKILL")


@release
def test_megatron_lm_does_the_same(pretrain, plain):
    faults = ["kill_worker:1:2", "block_write:0:8", "kill_worker:0:9", "kill_in_copy:1:12"]
    job = run(pretrain, {"arguments": f"{OVERLAPS} {MEGATRON_LM_ASYNC}", "faults": faults}, standby_interval="off")
    assert (resumed_from(job), tracked_step(job)) == ([0, 9], 12)
    assert weights(job) == weights(plain({"arguments": OVERLAPS}, script=MEGATRON_LM))


@pytest.mark.stub  # it forbids the sharing of expandable segments
def test_a_worker_that_cannot_receive_expandable_segments_makes_the_saves_synchronous(pretrain, undisturbed):
    env = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    job = run(pretrain, options("dp", train=SHORT, checkpoint=ASYNC), env=env, standby_interval="off")
    assert "pidfd_getfd: Operation not permitted" in job.output()
    assert (resumed_from(job), steps(job)) == ([0], [4, 8, 10])
    assert lines(job, "synchronously") == [Mentions("worker has failed", "async_save=False")]
    assert weights(job) == undisturbed(train=SHORT)


@pytest.mark.parametrize("old", [False, pytest.param("0.6", marks=release)])
def test_a_request_that_cannot_reach_the_worker_makes_the_saves_synchronous(pretrain, undisturbed, old):
    given = options("dp", ["fill_shared_memory:1:6"], train=SHORT, checkpoint=ASYNC)
    job = run(pretrain, given, standby_interval="off", old=old)
    assert lines(job, "are lost") == [Mentions("save worker", "No space left")]
    assert (resumed_from(job), steps(job)) == ([0], [4, 8, 10])
    assert weights(job) == undisturbed(train=SHORT, old=old)


@release
@pytest.mark.stub
def test_megatron_lm_saves_synchronously_too(pretrain):
    env = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    job = run(pretrain, {"arguments": f"{OVERLAPS} {MEGATRON_LM_ASYNC}", "faults": []}, env=env, standby_interval="off")
    assert (resumed_from(job), steps(job)) == ([0], [4, 8, 12])
    assert len(lines(job, "synchronously")) == 1
