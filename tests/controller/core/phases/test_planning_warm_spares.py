"""When hot spares may warm up, and how they get ranks."""

from perdure.protocol.messages.controller_agent import Stage
from perdure.protocol.settings import Settings

from ..harness import CoreHarness


def training(layout, granularity):
    core = CoreHarness(layout, Settings(granularity=granularity, active_world_size=2, warm_spares=True)).form()
    core.report("n0/0", trains=True)
    return core


def test_only_agents_with_spares_are_told_to_warm_them_up_once_the_round_trains():
    core = CoreHarness((2, 2), Settings(active_world_size=2, warm_spares=True)).form()
    assert not core.order("n1").warms_spares
    core.report("n0/0", trains=True)
    assert (core.order("n0").warms_spares, core.order("n1").warms_spares) == (False, True)
    core.fault("n0/0")
    assert not core.order("n1").warms_spares


def test_a_warm_spare_is_preferred_to_a_respawned_process():
    core = training((3,), "rank")
    core.report("n0/2", has_warmed_up=True)
    core.gone("n0/1")
    core.respawn("n0/1")
    core.settle()
    assert core.seats == ["n0/0", "n0/2"]


def test_a_warm_reserve_node_takes_over_as_a_whole():
    core = training((2, 2), "node")
    for slot in ("n1/0", "n1/1"):
        core.report(slot, has_warmed_up=True)
    core.gone("n0/1")
    core.respawn("n0/1")
    core.settle()
    assert core.seats == ["n1/0", "n1/1"]


def test_the_end_of_a_warm_up_is_no_failed_start():
    core = training((3,), "rank")
    for _ in range(5):
        core.report("n0/2", stage=Stage.STARTING, has_warmed_up=True)
        core.gone("n0/2", killed_by="its warm-up has failed")
        assert core.order("n0").generations
        core.respawn("n0/2")
    assert core.index == 0
