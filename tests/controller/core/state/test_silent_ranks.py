"""A rank that holds the GIL and may be waiting for its GPU is the root cause of a hang only by elimination."""

import msgspec
import pytest

from perdure.controller.core.state.commands import Log
from perdure.protocol.faults import GIL_HELD, Fault, FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import Slot
from perdure.protocol.reports.position import STOPPED, Operation, Position

from ....mentions import Mentions
from ..harness import RANK, CoreHarness

SILENT = Position("train.py:19", "train", step=8, may_wait_for_gpu=True)
SILENT_ELSEWHERE = msgspec.structs.replace(SILENT, place="loader.py:88", function="fetch")
IDLE = Position("loader.py:88", "fetch", entered=(("1", 8),), step=8)
AHEAD = msgspec.structs.replace(IDLE, step=20)
IS_STOPPED = Position(trouble=STOPPED, step=8)
REDUCES = Position("train.py:40", begun=(Operation("1", "dp", "all_reduce", 9, ((0, 3, 1),)),), step=8)
CONNECTS = Position("train.py:40", step=8, in_collective=True)


def receives(peer):
    return Position("train.py:50", begun=(Operation("2", "pp", "recv", 0, ((peer, peer, 1),)),), step=8)


def replace_as_holder(core, slot):
    state = core.states[slot]
    fault = Fault(Slot(slot), state.generation, state.round, FaultKind.BARRIER_LATE, "cannot abort")
    core.report(slot, fault=state.fault or msgspec.structs.replace(fault, error=GIL_HELD, peer_error=True))
    core.gone(slot, killed_by="it still held the GIL")
    core.respawn(slot)


def hang(core, positions, timed_out=(0,)):
    """Let a round hang, replace its silent ranks, and begin the next round."""
    assigned = core.assigned
    for rank in timed_out:
        state = core.states[assigned[rank]]
        core.report(
            state.slot, fault=Fault(state.slot, state.generation, core.index, FaultKind.SOFT_HANG, "no progress")
        )
    core.locate({rank: position for rank, position in enumerate(positions) if position is not None})
    if core.state.round.hang.to_locate:
        core.wait()
    for rank, position in enumerate(positions):
        if position is not None and position.may_wait_for_gpu:
            replace_as_holder(core, assigned[rank])
    core.settle()


def named(core, event):
    return [line.rank for line in core.commands if isinstance(line, Log) and line.event == event]


def respawning(layout=(2, 2), **settings):
    return CoreHarness(layout, msgspec.structs.replace(RANK, respawn=True, **settings)).form()


CASES = {
    "all others are silent": ([SILENT, SILENT, IDLE, SILENT], 2),
    "some others report their wait": ([SILENT, REDUCES, IDLE, REDUCES], 2),
    "a stopped rank": ([SILENT, SILENT, SILENT, IS_STOPPED], 3),
    "a stopped rank and reported waits": ([SILENT, REDUCES, REDUCES, IS_STOPPED], 3),
    "a pipeline that waits through a silent stage": ([receives(1), SILENT, SILENT, IDLE], 3),
    "a pipeline with reported waits on both sides": ([receives(1), SILENT, receives(3), IDLE], 3),
    "a real hang with the GIL held": ([REDUCES, REDUCES, SILENT, REDUCES], 2),
    "a real hang in a pipeline": ([receives(1), receives(2), SILENT, receives(2)], 2),
    "a real hang at the end of a pipeline": ([receives(1), receives(2), receives(3), SILENT], 3),
    "a real hang while the others connect": ([SILENT, CONNECTS, CONNECTS, CONNECTS], 0),
    "a real hang while the others train on": ([SILENT, AHEAD, AHEAD, AHEAD], 0),
    "all are silent": ([SILENT, SILENT, SILENT_ELSEWHERE, SILENT], None),
    "two are silent": ([SILENT, REDUCES, SILENT_ELSEWHERE, REDUCES], None),
    "a position is missing": ([SILENT, REDUCES, None, REDUCES], None),
}


@pytest.mark.parametrize(("positions", "culprit"), CASES.values(), ids=CASES)
def test_the_root_cause_is_the_rank_that_hangs_or_none(positions, culprit):
    core = respawning()
    hang(core, positions)
    assert named(core, "hang") == named(core, "recovered") == [culprit]
    assert core.state.budget.rank_faults == 1


def test_a_rank_that_is_ahead_but_hung_stays_a_suspect():
    core = respawning((2,))
    hang(core, [SILENT, AHEAD], timed_out=(0, 1))
    assert named(core, "recovered") == [None]


@pytest.mark.parametrize(("step", "culprit"), [(7, 1), (8, None)])
def test_a_rank_that_has_returned_is_the_cause_only_if_it_is_behind(step, culprit):
    core = respawning((2,))
    core.report("n0/1", phase=SlotPhase.RETURNED, step=step)
    hang(core, [SILENT, None])
    assert named(core, "recovered") == [culprit]


def test_an_undecided_hang_lists_the_rarest_place_first():
    core = respawning()
    hang(core, CASES["all are silent"][0])
    assert core.logged("hang") == [
        Mentions("unknown", "GIL", "ranks 0-3", "rank 2", "loader.py:88", "fetch", "ranks 0-1, 3", "train.py:19")
    ]


def test_repeated_undecided_hangs_exclude_no_slot():
    core = respawning((3,), active_world_size=2)
    while core.finished is None and core.state.phase.name == "RUNNING":
        hang(core, [SILENT, SILENT_ELSEWHERE])
    assert core.index >= 2
    assert not any(record.is_excluded for record in core.state.roster.slots())
    assert "rank 0" not in core.ending[1]


def test_replacements_after_a_peers_exception_are_not_counted():
    core = respawning((2,))
    for step in range(1, 5):
        core.report("n0/1", step=step)
        core.fault("n0/1")
        replace_as_holder(core, "n0/0")
        core.settle()
    assert named(core, "recovered") == [1] * 4
    assert core.state.budget.rank_faults == 4
    assert core.logged("restart_mode") == []


def test_after_a_network_error_neither_rank_is_named():
    core = respawning((2,))
    core.fault("n0/1", peer_error=True)
    replace_as_holder(core, "n0/0")
    core.settle()
    assert named(core, "recovered") == [None]


def test_the_replacement_does_not_hide_an_expired_completion_timeout():
    core = respawning((2,))
    core.report("n0/1", phase=SlotPhase.RETURNED, step=8)
    core.wait()
    core.locate({0: SILENT})
    replace_as_holder(core, "n0/0")
    core.settle()
    assert "(completion_timeout)" in core.logged("recovered")[0]
