"""Megatron Bridge 0.6, the series of the NeMo container 26.08, and 0.7."""

import shutil
import signal

import pytest

from perdure.integrations.megatron.tested_versions import RELEASES

from .jobs import DEADLINE_S, IN_PROCESS, LAYOUTS, SHORT, options, resumed_from, weights
from .releases import old_of
from .writer_jobs import lines, release, run, steps

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SERIES = "0.6"
FURTHER_SERIES = [old_of(each) for each in RELEASES[:-1] if old_of(each) != SERIES]
STOPPED = 128 + signal.SIGTERM
STRICT_LOAD = {"save": None, "dist_ckpt_strictness": "raise_all"}


@pytest.mark.parametrize("series", [SERIES, *(pytest.param(series, marks=release) for series in FURTHER_SERIES)])
def test_an_exception_and_a_kill_lose_no_step_and_plain_bridge_continues(pretrain, plain, undisturbed, series):
    given = options("dp", ("raise:1:3", "barrier:6", "kill:1:6", "preempt:0:7"), train=SHORT)
    job = run(pretrain, given, STOPPED, old=series, standby_interval=1)
    assert steps(job, having="manifest.json")[-1] == 7
    continued = plain(options(train=SHORT, checkpoint=STRICT_LOAD), home="home", old=series)
    assert resumed_from(continued) == [0, 2, 5, 7]
    assert weights(continued) == undisturbed(train=SHORT, old=series)


@release
@pytest.mark.parametrize("series", FURTHER_SERIES)
def test_a_kill_with_bridges_writer_resumes_from_a_standby_checkpoint(pretrain, undisturbed, series):
    checkpoint = {"dist_ckpt_optim_fully_reshardable": True, "async_save": False}
    given = options("dp", ("barrier:7", "kill:1:7"), train=SHORT, checkpoint=checkpoint)
    job = run(pretrain, given, old=series, standby_interval=1)
    assert (steps(job), steps(job, having="manifest.json")) == ([4, 8, 10], [])
    assert (resumed_from(job), weights(job)) == ([0, 6], undisturbed(train=SHORT, old=series))


@release
@pytest.mark.parametrize("layout", ["tp", "pp", "ep"])
def test_a_rescue_is_exact_in_parallel_layouts(pretrain, plain, undisturbed, layout):
    blocks = {"model": {**LAYOUTS[layout], "gated_linear_unit": True, "batch_p2p_sync": False}, "train": SHORT}
    expected = undisturbed(layout, old=SERIES, **blocks)
    given = options(layout, ("raise_after_backward:1:7",), inprocess_restart=IN_PROCESS, **blocks)
    job = run(pretrain, given, old=SERIES)
    assert (resumed_from(job), weights(job)) == ([0, 6], expected)
    load = STRICT_LOAD | {"load": str(job.home / "checkpoints/iter_0000008")}
    continued = plain(options(layout, checkpoint=load, **blocks), old=SERIES)
    assert (resumed_from(continued), weights(continued)) == ([8], expected)


@release
def test_each_replica_gets_its_own_generators_back_although_they_share_a_name(pretrain, plain):
    blocks = {"model": {**LAYOUTS["dp"], "hidden_dropout": 0.2}, "train": SHORT}
    control = plain(options(**blocks), script="rank_seeds_job.py", old=SERIES)
    job = pretrain(options("dp", ("raise:1:7",), **blocks), script="rank_seeds_job.py", old=SERIES)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert (resumed_from(job), weights(job)) == ([0, 6], weights(control))

    def continued(source):
        load = STRICT_LOAD | {"load": str(source.home / "checkpoints/iter_0000008")}
        return weights(plain(options(checkpoint=load, **blocks), home=f"after-{source.home.name}", old=SERIES))

    assert continued(job) == continued(control) != weights(control)  # plain Bridge loads only rank 0's generators


@release
def test_a_training_continues_after_an_upgrade_of_bridge(pretrain, plain, tmp_path):
    plain(options(train=SHORT | {"exit_interval": 4}), home="home", old=SERIES)
    job = run(pretrain, options("dp", ("preempt:0:6",), train=SHORT), STOPPED, old=SERIES)
    assert steps(job, having="manifest.json") == [6]
    shutil.copytree(job.home, tmp_path / "plain")
    job = run(pretrain, options(train=SHORT))
    assert (resumed_from(job), weights(job)) == ([0, 4, 6], weights(plain(options(train=SHORT))))


@release
def test_an_option_that_needs_the_newer_bridge_keeps_bridges_writer(pretrain):
    job = run(pretrain, options(train={"train_iters": 4}, rng={"data_parallel_random_init": True}), old=SERIES)
    assert lines(job, "data_parallel_random_init from Bridge 0.8")
    assert (steps(job), steps(job, having="manifest.json")) == ([4], [])
