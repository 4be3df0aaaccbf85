"""When a relay flushes its batch, and which messages may go through a relay."""

from itertools import pairwise
from math import inf

import pytest

from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.codec import BadMessage, decode_beats, encode_body, pack
from perdure.protocol.messages.controller_agent import (
    FromAgent,
    FromMember,
    Heartbeat,
    RankBeat,
    Relayed,
    Report,
    SlotState,
    Stage,
    StopRequest,
)
from perdure.protocol.names import Slot
from perdure.protocol.transport.relay import BODY_LIMIT, PAUSE_S, BeatRoute, Relay, is_urgent


def frame(message: FromAgent, session: int = 7, job: str = "job") -> bytes:
    return pack(job, 1, session, 3, 2, encode_body(message))


def test_the_first_report_is_sent_at_once_and_later_ones_are_batched() -> None:
    relay = Relay("job", 1, 30.0)
    relay.gather(b"a", frame(Report(())), 5.0)
    assert relay.deadline <= 5.0
    assert relay.take(5.0) == Relayed((FromMember(7, 3, 2, Report(())),))
    assert relay.deadline == inf
    for session in (9, 8):
        relay.gather(b"b", frame(Report(()), session), 5.001)
    assert relay.deadline == 5.0 + PAUSE_S
    assert [each.session for each in relay.take(relay.deadline).members] == [9, 8]


@pytest.mark.parametrize(("interval_s", "wait_s"), [(30.0, 1.0), (0.25, 0.25)])
def test_heartbeats_are_batched_without_delaying_reports(interval_s: float, wait_s: float) -> None:
    relay = Relay("job", 1, interval_s)
    for now in (5.0, 5.1):
        relay.gather(b"a", frame(Heartbeat()), now)
    assert relay.deadline == 5.0 + wait_s
    relay.gather(b"a", frame(Report(())), 5.2)
    assert relay.deadline <= 5.2


def test_a_batch_lists_heartbeat_senders_separately_from_the_payloads() -> None:
    relay = Relay("job", 1, 30.0)
    beats = [Heartbeat((RankBeat(0, 0, step),)) for step in range(3)]
    for session, beat in zip((7, 8, 7), beats, strict=True):
        relay.gather(b"a", frame(beat, session), 5.0)
    taken = relay.take(6.0)
    assert (taken.members, taken.beating, decode_beats(taken.beats)) == ((), (7, 8), [beats[2], beats[1]])
    assert relay.take(7.0) == Relayed(())


def test_a_batch_is_flushed_at_the_size_limit() -> None:
    relay = Relay("job", 1, 30.0)
    relay.take(5.0)
    for deadline in (5.0 + PAUSE_S, 5.0):
        relay.gather(b"a", frame(StopRequest(1, "x" * (BODY_LIMIT // 2))), 5.0)
        assert relay.deadline == deadline


def test_a_bad_frame_from_one_member_does_not_corrupt_the_batch() -> None:
    relay = Relay("job", 1, 30.0)
    for bad in (b"junk", frame(Relayed(())), frame(Report(()), job="other"), frame(StopRequest(1, "x" * BODY_LIMIT))):
        with pytest.raises(BadMessage):
            relay.gather(b"a", bad, 5.0)
    assert relay.take(5.0) == Relayed(())


@pytest.mark.parametrize(("interval_s", "apart_s"), [(1, 29), (7, 28), (30, 30), (45, 45)])
def test_direct_heartbeats_alone_keep_an_agent_alive(interval_s: int, apart_s: int) -> None:
    route = BeatRoute(interval_s, 60.0)
    direct = [now for now in range(0, 600, interval_s) if not route.may_be_relayed(Heartbeat(), now)]
    assert {later - earlier for earlier, later in pairwise(direct)} == {apart_s}


def test_heartbeats_that_report_output_inactivity_are_sent_directly() -> None:
    route = BeatRoute(1.0, 60.0)
    assert not any(route.may_be_relayed(Heartbeat(quiet_s=0.5), now) for now in range(5))


@pytest.mark.parametrize("is_victim", [False, True])
def test_a_possible_root_cause_bypasses_the_relay(is_victim: bool) -> None:
    slot = Slot("n0/0")
    fault = Fault(slot, 1, 0, FaultKind.EXCEPTION, "boom", peer_error=is_victim)
    slots = SlotState(Slot("n0/1"), 1, 1, Stage.GATE), SlotState(slot, 0, 1, Stage.RUNNING, fault=fault)
    assert is_urgent(Report(slots)) is not is_victim
