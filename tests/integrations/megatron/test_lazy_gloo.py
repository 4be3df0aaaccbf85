"""Megatron's own gloo groups connect at their first use."""

import pytest

from perdure.integrations.megatron.lazy_gloo import GROUPS, LAZY

from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, options, processes, reports, resumed_from, tracked_step, weights

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "gloo_job.py"
TRAIN = {"train_iters": 6}


def connections(job, word="begin"):
    return [each["connections"] for each in reports(job, f"gloo_at_{word}")]


@pytest.mark.parametrize(("env", "count"), [({}, 0), in_release({LAZY: "0"}, 1)], ids=["default", "set_by_user"])
def test_the_groups_of_megatron_lm_have_no_connections_unless_the_user_asks(pretrain, env, count):
    job = pretrain({"arguments": "--train-iters 1"}, script=SCRIPT, env=env)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert connections(job) == [dict.fromkeys(GROUPS, count) | {"own": 1}] * 2


def test_a_rank_that_waits_for_a_dead_peer_to_connect_keeps_its_process(pretrain):
    given = options(train={"train_iters": 1}, inprocess_restart=IN_PROCESS) | {"loses_peer": True}
    job = pretrain(given, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert connections(job) == [dict.fromkeys(GROUPS, 0) | {"own": 1}] * 4
    assert processes(job) == 3


@pytest.mark.release
def test_the_optimizer_saves_through_a_lazy_group_before_and_after_a_restart(pretrain, undisturbed):
    through_gloo = {"dist_ckpt_optim_fully_reshardable": True, "distrib_optim_fully_reshardable_mem_efficient": True}
    given = options("dp", ("raise:1:6",), train=TRAIN, checkpoint=BRIDGES | through_gloo, inprocess_restart=IN_PROCESS)
    job = pretrain(given, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert [each["DATA_PARALLEL_GROUP_WITH_CP_GLOO"] for each in connections(job, "end")] == [1, 1]
    assert resumed_from(job) == [0, 4]
    assert processes(job) == 2
    assert tracked_step(job) == 6
    assert weights(job) == undisturbed("dp", train=TRAIN)
