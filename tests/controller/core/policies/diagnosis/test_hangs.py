"""A hung round is aborted after its ranks have reported their positions, and one log line names the root cause."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.diagnosis.hangs import LOCATE_S
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import RECOVERY_FAILED, ExpiredTimeout, Fault, FaultKind
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.reports.position import Operation, Position

from .....mentions import Mentions
from ...harness import CoreHarness

MEETING = Operation("1", "dp", "all_reduce", 9, ((0, 3, 1),))
WAITS = Position("train.py:40", "step", begun=(MEETING,), entered=(("1", 9),))
LOADS = Position("loader.py:88", "fetch", entered=(("1", 8),))


def hang(core: CoreHarness, slot: str) -> None:
    """Report a hung rank, without any positions."""
    fault = Fault(Slot(slot), 1, core.index, FaultKind.SOFT_HANG, "no progress for 60 s", stale_s=60.0)
    core.report(slot, fault=fault)


def errors(core: CoreHarness) -> list[Log]:
    return [said for said in core.commands if isinstance(said, Log) and said.level == "error"]


def test_the_rank_that_others_wait_for_is_the_cause_and_the_only_error() -> None:
    core = CoreHarness((2, 2)).form()
    for slot in ("n0/0", "n0/1", "n1/1"):
        hang(core, slot)
    assert core.phase is JobPhase.RUNNING
    assert [core.order(agent).locate for agent in core.nodes] == [True, True]
    core.locate({0: WAITS, 1: WAITS, 3: WAITS})
    assert core.phase is JobPhase.RUNNING, "one report is missing"
    core.locate({2: LOADS})
    assert core.phase is JobPhase.ABORTING
    [line] = errors(core)
    assert line.text == Mentions(
        "rank 2 (n1/0)", "never entered", "all_reduce 9", "dp", "loader.py:88", "fetch", "ranks 0-1, 3"
    )
    assert (line.rank, line.fields["place"]) == (2, "loader.py:88")
    verdict = core.state.round.faults.attribute()
    assert verdict.cause.rank == 2, "though its agent has not found that it hangs: it had more time"
    assert [victim.rank for victim in verdict.victims] == [0, 1, 3]
    assert [core.order(agent).show for agent in core.nodes] == [("n0/0",), ("n1/0",)]
    assert core.order("n0").phase is Phase.ABORT


def test_the_abort_waits_no_longer_than_the_limit() -> None:
    core = CoreHarness((2, 2)).form()
    hang(core, "n0/0")
    began = core.now
    core.locate({0: WAITS, 1: WAITS})
    core.wait()
    assert core.now - began == LOCATE_S
    assert core.phase is JobPhase.ABORTING
    assert core.logged("hang") == [
        Mentions("ranks 2-3", "never entered", "all_reduce 9", "dp", "rank 2 did not report", "ranks 0-1")
    ]


def test_a_death_meanwhile_ends_the_round_at_once() -> None:
    core = CoreHarness((2, 2)).form()
    hang(core, "n0/0")
    core.gone("n1/0")
    assert core.phase is JobPhase.ABORTING
    assert core.logged("hang") == []
    assert core.state.round.faults.attribute().cause.rank == 2


def test_a_rank_that_has_returned_can_hold_up_the_others() -> None:
    core = CoreHarness((4,)).form()
    core.returns("n0/3")
    for slot in ("n0/0", "n0/1", "n0/2"):
        hang(core, slot)
    core.locate({0: WAITS, 1: WAITS, 2: WAITS})
    assert core.states["n0/3"].phase is SlotPhase.RETURNED
    assert core.logged("hang") == [
        Mentions("rank 3 (n0/3)", "never entered", "all_reduce 9", "dp", "finished", "ranks 0-2")
    ]


def test_a_collective_that_all_ranks_entered_has_no_culprit() -> None:
    core = CoreHarness((4,)).form()
    hang(core, "n0/1")
    core.locate(dict.fromkeys(range(4), WAITS))
    [line] = errors(core)
    assert line.rank is None
    assert line.text == Mentions("ranks 0-3", "all have entered", "all_reduce 9", "dp")


def test_the_wait_for_positions_survives_a_failover() -> None:
    core = CoreHarness((4,)).form()
    hang(core, "n0/0")
    core.do(Opened("job", 1, 2, 1, core.settings))
    core.attach()
    assert core.order("n0").locate
    core.locate({0: LOADS, 1: WAITS, 2: WAITS, 3: WAITS})
    assert core.phase is JobPhase.ABORTING


def all_wait(layout):
    """Return a job whose ranks have all entered a collective, and of which only rank 0 has timed out."""
    core = CoreHarness(layout).form()
    hang(core, "n0/0")
    core.locate(dict.fromkeys(range(4), WAITS))
    return core


@pytest.mark.parametrize("layout", [(4,), (2, 2)])
def test_of_ranks_that_all_wait_the_one_that_the_abort_does_not_free_is_the_cause(layout) -> None:
    core = all_wait(layout)
    slot = core.assigned[3]
    core.fault(slot, FaultKind.BARRIER_LATE, error=RECOVERY_FAILED, in_collective=True)
    core.gone(slot, killed_by="the abort did not finish", timeout=ExpiredTimeout("recovery_timeout"))
    core.respawn(slot)
    core.settle()
    assert core.logged("recovered") == [Mentions(f"after rank 3 ({slot})")]


def test_ranks_of_one_node_that_all_leave_their_wait_have_no_root_cause() -> None:
    core = CoreHarness((4,)).form()
    fault = Fault(Slot("n0/0"), 1, 0, FaultKind.SOFT_HANG, "no progress", in_collective=True)
    core.report("n0/0", fault=fault)
    core.locate(dict.fromkeys(range(4), WAITS))
    core.settle()
    assert core.logged("recovered") == [Mentions("a hang of an unknown rank")]


def test_a_hang_inside_a_framework_names_its_frame_and_the_scripts() -> None:
    core = CoreHarness((4,)).form()
    hang(core, "n0/0")
    inside = replace(LOADS, framework_place="megatron/router.py:5", framework_function="route")
    core.locate({0: inside, 1: WAITS, 2: WAITS, 3: WAITS})
    assert core.logged("hang") == [Mentions("blocked at megatron/router.py:5, in route, called from loader.py:88")]
