"""When hot spares may warm up, and how they get ranks."""

from perdure.controller.core.state.events import Tick
from perdure.protocol.config.rules import other_violations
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


def test_one_reserve_node_stays_ready_until_another_is_warm():
    core = training((2, 2, 2), "node")
    assert (core.order("n1").warms_spares, core.order("n2").warms_spares) == (False, True)
    for slot in ("n2/0", "n2/1"):
        core.report(slot, stage=Stage.STARTING, has_warmed_up=True)
    core.gate("n2/0")
    assert not core.order("n1").warms_spares
    core.gate("n2/1")
    assert core.order("n1").warms_spares


def test_a_job_does_not_shrink_while_the_successor_of_a_warm_up_starts():
    core = training((1, 1, 1), "rank")
    core.report("n2/0", stage=Stage.STARTING, has_warmed_up=True)
    core.silent("n1")
    core.gate("n0/0")
    core.gone("n2/0", killed_by="its warm-up has not ended in time")
    core.do(Tick(), core.settings.barrier_timeout + 1)
    assert core.index == 0
    core.respawn("n2/0")
    assert core.seats == ["n0/0", "n2/0"]


def test_a_spare_that_is_killed_in_its_warm_up_does_not_hold_up_its_node():
    core = training((3,), "node")
    core.report("n0/2", has_warmed_up=True)
    core.gone("n0/1")
    core.respawn("n0/1")
    core.settle()
    core.report("n0/1", stage=Stage.STARTING, has_warmed_up=True)
    core.fault("n0/0")
    core.gone("n0/1", killed_by="its warm-up has not ended in time")
    core.settle()
    assert (core.index, core.seats) == (2, ["n0/0", "n0/2"])


def test_a_spare_that_ends_in_its_warm_up_after_a_function_is_replaced_for_the_next():
    core = training((3,), "rank")
    core.report("n0/2", stage=Stage.STARTING, has_warmed_up=True)
    core.returns("n0/0", "n0/1")
    core.gone("n0/2", killed_by="its warm-up has not ended in time")
    core.gate("n0/0", "n0/1")
    assert core.index == 1
    assert core.order("n0").generations == {"n0/2": 2}


def test_a_spare_that_warms_up_counts_as_a_spare():
    core = training((3,), "rank")
    core.report("n0/2", stage=Stage.STARTING, has_warmed_up=True)
    assert [record.slot for record in core.state.reserves] == ["n0/2"]


def test_spares_stay_cold_if_every_restart_replaces_the_processes():
    settings = Settings(active_world_size=2, warm_spares=True, restart_mode="process")
    assert not list(other_violations(settings))
    core = CoreHarness((3,), settings).form()
    assert "the spares stay cold" in str(core.report("n0/0", trains=True))
    assert not core.order("n0").warms_spares
