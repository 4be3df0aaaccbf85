"""A process counts as a hot spare only if the next round could give it a rank."""

import pytest

from perdure.controller.core.policies.moves.plans import plan_drain
from perdure.controller.core.policies.placement.spares import can_replace, hot_spares
from perdure.controller.core.policies.processes.deaths import START_FAILURES_LIMIT
from perdure.controller.core.state.doubts import Reason
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.protocol.settings import Settings

from ..agents.rejections import reject
from ..harness import CoreHarness

XID = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 79", 0)


def start(layout=(2, 2, 2), **knobs):
    """Start four ranks on n0 and n1. The other slots are hot spares."""
    settings = Settings(active_world_size=4, min_world_size=4, num_job_retries_on_failure=0, **knobs)
    return CoreHarness(layout, settings).form()


def spares(core):
    return [record.slot for record in hot_spares(core.state)]


def has_spare_for(core, record):
    return can_replace(core.state, core.state.excluded_with(record), Reason.KEEPS_FAILING)


def record_of(core, slot):
    return next(record for record in core.state.roster.slots() if record.slot == slot)


def restart(core):
    """Let the next round run or the job end, without waiting for further processes."""
    core.settle()
    for _ in range(10):
        if core.phase not in (JobPhase.ABORTING, JobPhase.PLANNING):
            break
        core.wait()
    if core.state.round.to_enter and core.phase is JobPhase.RUNNING:
        core.enter(*core.assigned)


def break_gpu(**knobs):
    core = start(**knobs)
    core.gone("n0/0")
    core.checked("n0", XID)
    core.states["n0/0"] = SlotState("n0/0", 0, 2, SlotPhase.STARTING)
    core.gone("n0/0", killed_by="the controller")
    restart(core)
    return core


def die_without_respawn(**knobs):
    core = start(respawn=False, **knobs)
    core.gone("n0/0")
    restart(core)
    return core


def fail_to_start(**knobs):
    core = start(**knobs)
    core.gone("n0/0")
    for generation in range(2, START_FAILURES_LIMIT + 3):
        core.states["n0/0"] = SlotState("n0/0", 0, generation, SlotPhase.STARTING)
        core.gone("n0/0", 1)
    restart(core)
    return core


each_empty_slot = pytest.mark.parametrize("empty_slot", [break_gpu, die_without_respawn, fail_to_start])


@each_empty_slot
@pytest.mark.parametrize(("granularity", "expected"), [("node", []), ("rank", ["n2/1"])])
def test_the_count_tells_whether_the_job_survives_another_loss(empty_slot, granularity, expected):
    core = empty_slot(granularity=granularity)
    assert spares(core) == expected
    assert f"4 ranks, {len(expected)} hot spare" in core.logged("recovered")[-1]
    core.gone("n1/0")
    restart(core)
    assert (core.phase is JobPhase.RUNNING) == bool(expected)


@each_empty_slot
def test_a_rejected_result_is_retried_in_place_beside_the_rest_of_an_excluded_node(empty_slot):
    core = empty_slot()
    assigned = core.assigned
    reject(core, "n1/0")
    assert (core.phase, core.index, core.assigned) == (JobPhase.RUNNING, 2, assigned)


def test_the_rest_of_an_excluded_node_allows_no_drain():
    core = break_gpu(layout=(3, 1, 2, 1))
    assert plan_drain(core.state, "a drain", [record_of(core, "n1/0")])
    assert not core.state.stop.planned


def test_the_rest_of_an_excluded_node_fills_no_segment():
    core = break_gpu(segment_size=2)
    assert can_replace(core.state, [], Reason.KEEPS_FAILING)
    assert not can_replace(core.state, [record_of(core, "n1/0")], Reason.KEEPS_FAILING)


@pytest.mark.parametrize(("granularity", "expected"), [("node", []), ("rank", ["n2/1"])])
def test_a_broken_gpu_of_a_spare_node_counts_at_once(granularity, expected):
    core = start(granularity=granularity)
    core.checked("n2", XID)
    assert spares(core) == expected


def test_the_spare_slots_beside_a_rank_with_a_broken_gpu_are_lost_with_its_node():
    core = start(layout=(2, 4))
    assert spares(core) == ["n1/2", "n1/3"]
    core.checked("n1", XID)
    assert spares(core) == []


def test_a_dead_spare_leaves_the_other_spares_of_a_node_with_ranks():
    core = start(layout=(2, 4), respawn=False)
    core.gone("n1/3")
    assert spares(core) == ["n1/2"]


def test_a_node_that_gets_a_new_process_keeps_its_spares():
    core = start()
    core.gone("n0/0")
    restart(core)
    assert spares(core) == ["n0/1"]
    core.respawn("n0/0")
    assert spares(core) == ["n0/0", "n0/1"]


def test_the_new_process_of_a_dead_rank_is_no_spare():
    core = start(layout=(2, 2), granularity="rank")
    core.gone("n0/0")
    core.respawn("n0/0")
    assert core.phase is JobPhase.ABORTING
    assert spares(core) == []


@pytest.mark.parametrize("reason", [Reason.KEEPS_FAILING, Reason.WRONG_RESULTS, Reason.NEIGHBOUR])
@pytest.mark.parametrize(("granularity", "is_replaced"), [("node", False), ("rank", True)])
def test_a_node_needs_a_spare_for_each_of_its_ranks(reason, granularity, is_replaced):
    core = start(granularity=granularity)
    record = record_of(core, "n0/0")
    assert has_spare_for(core, record)
    core.state.doubt(reason, [record_of(core, "n2/0")], "a test")
    assert spares(core) == ["n2/1"]
    assert has_spare_for(core, record) == is_replaced
