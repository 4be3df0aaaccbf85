"""The formatting of ranks, slots and faults, which stays on one line at any scale."""

from typing import Any

import msgspec
import pytest

from perdure.controller.core.state import wording
from perdure.controller.core.state.commands import Finished
from perdure.controller.core.state.roster import AgentRecord, Census, SlotRecord
from perdure.controller.core.state.round import RoundState
from perdure.controller.core.state.round_records import Times
from perdure.protocol.faults import ExpiredTimeout, Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.host.text import clip
from perdure.protocol.messages.controller_agent import PROTOCOL_VERSION, Hello, SlotPhase, SlotState
from perdure.protocol.names import AgentName, Slot, slot_name


@pytest.mark.parametrize(
    ("code", "reason", "saves", "said"),
    [
        (0, "completed", "2 of 2 checkpoints committed", "0: completed; 2 of 2 checkpoints committed"),
        (
            1,
            "ValueError: x\nTraceback",
            "1 of 2 checkpoints committed",
            "1: ValueError: x; 1 of 2 checkpoints committed",
        ),
        (95, "x" * 300, "1 of 2 checkpoints committed", f"95: {'x' * 300}; 1 of 2 checkpoints committed"),
        (1, "ValueError: x\nTraceback", "", "1: ValueError: x"),
    ],
)
def test_the_last_line_has_the_whole_reason_and_the_checkpoint_count(
    code: int, reason: str, saves: str, said: str
) -> None:
    assert wording.ended(Finished(code, reason, saves=saves)) == f"the job ended with code {said}"


def agent(name: str, slots: int) -> list[SlotRecord]:
    hello = Hello(PROTOCOL_VERSION, AgentName(name), name, name, "127.0.0.1", 0, 0, ProcessId("boot", 1, 1), 0, ())
    record = AgentRecord(hello)
    return [
        SlotRecord(record, SlotState(slot_name(AgentName(name), index), index, 1, SlotPhase.AT_BARRIER), Census())
        for index in range(slots)
    ]


def round_of(*records: SlotRecord, generations: int = 1) -> RoundState:
    assignments = dict(enumerate(records))
    return RoundState(0, assignments, dict.fromkeys(assignments, generations), Times(0.0))


@pytest.mark.parametrize(
    ("numbers", "said"),
    [
        ([3], "rank 3"),
        ([2, 0, 1, 7], "ranks 0-2, 7"),
        (range(1000), "ranks 0-999"),
        (range(0, 1000, 2), f"ranks {', '.join(map(str, range(0, 32, 2)))} and 484 more"),
    ],
)
def test_ranks_are_ranges_and_what_is_left_out_is_counted_in_ranks(numbers: Any, said: str) -> None:
    assert wording.ranks(numbers) == said


def test_a_spare_takes_a_dead_rank() -> None:
    n0, n1 = agent("n0", 2), agent("n1", 1)
    assert wording.moves(round_of(*n0), round_of(n0[0], n1[0])) == "n1/0 takes rank 1"


def test_a_node_that_replaces_a_node_is_one_phrase() -> None:
    n0, n1, n2 = agent("n0", 8), agent("n1", 8), agent("n2", 8)
    assert wording.moves(round_of(*n0, *n1), round_of(*n0, *n2)) == "n2/0-7 take ranks 8-15"


def test_a_new_process_in_the_same_slot_is_respawned() -> None:
    n0 = agent("n0", 2)
    assert wording.moves(round_of(*n0), round_of(*n0, generations=2)) == "n0/0-1 (respawned) take ranks 0-1"


def test_a_survivor_that_moves_is_shown_with_its_former_rank() -> None:
    n0, n1 = agent("n0", 2), agent("n1", 2)
    assert wording.moves(round_of(*n0, *n1), round_of(*n1)) == "n1/0-1 (were ranks 2-3) take ranks 0-1"
    assert wording.moves(round_of(*n0, n1[0]), round_of(n1[0], n0[1])) == "n1/0 (was rank 2) takes rank 0"


def test_unchanged_ranks_are_not_mentioned() -> None:
    n0 = agent("n0", 4)
    assert wording.moves(round_of(*n0), round_of(*n0)) == ""
    assert wording.moves(round_of(*n0), round_of(*n0[:3])) == ""


def test_killed_ranks_are_grouped_by_the_timeout_that_expired() -> None:
    late = {
        3: "not out within 120 s (barrier_timeout)",
        5: "not out within 120 s (barrier_timeout)",
        0: "failed (why)",
    }
    timeouts = dict.fromkeys((3, 5), ExpiredTimeout("barrier_timeout"))
    assert wording.given_up(late, timeouts) == "rank 0 (failed (why)), ranks 3, 5 (barrier_timeout)"


def test_the_first_line_of_a_message_and_the_place_are_never_truncated() -> None:
    message = f"RuntimeError: {'x' * 400}\nsecond line"
    fault = Fault(Slot("n0/1"), 1, 0, FaultKind.EXCEPTION, message, place="/home/me/train.py:7", step=3)
    assert wording.what(fault) == f"RuntimeError: {'x' * 400} at /home/me/train.py:7, after 3 steps"
    deep = msgspec.structs.replace(fault, place=f"/home/{'me/' * 40}train.py:7")
    assert (
        wording.describe(deep, 1, short=True)
        == f"rank 1 (n0/1): RuntimeError: {'x' * 400} at {deep.place}, after 3 steps"
    )


def test_gloo_boilerplate_is_removed() -> None:
    where = "[/__w/pytorch/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:553]"
    advice = "This is typically caused by a remote worker crashing. Check the logs. GLHF! \N{BEACH WITH UMBRELLA}"
    message = f"RuntimeError: {where} Connection closed by peer [127.0.0.1]:6040. {advice}"
    fault = Fault(Slot("n0/1"), 1, 0, FaultKind.EXCEPTION, message, place="/home/me/train.py:7", step=3)
    said = "RuntimeError: Connection closed by peer [127.0.0.1]:6040 at /home/me/train.py:7, after 3 steps"
    assert wording.what(fault, short=True) == said
    assert wording.what(fault).startswith(message)
    other = "ValueError: [a.b] is no list. This is it"
    assert wording.without_boilerplate(other) == other


def test_a_message_whose_first_line_is_incomplete_is_logged_whole() -> None:
    assert wording.one_line("1 error:\n  1. timeout = 60\n  fix: raise it") == "1 error: 1. timeout = 60 fix: raise it"
    assert wording.one_line("CUDA error\nframe #0: ...") == "CUDA error"
    assert "characters cut" in wording.one_line(clip("x" * 7500, 2000))
