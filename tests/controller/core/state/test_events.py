"""The conversion of agents' messages to events."""

import msgspec
import pytest

from perdure.controller.core.state import events
from perdure.controller.core.state.events import Event, JournalEntry, event_of
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier, UnusableDirectory
from perdure.protocol.messages.controller_agent import (
    Acknowledge,
    FromAgent,
    Heartbeat,
    InventoryPart,
    RankBeat,
    Report,
    StopRequest,
    Unwritable,
)
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.names import AgentName

AGENT = AgentName("n0")
REPORTS = (
    SaveReport(SaveId(7, 1_800_000_000, 2), SaveEvent.WRITTEN, Tier.LOCAL, 3, "n0", 4, 10**12, b"x" * 16, 1.5, "why"),
)
BAD = (UnusableDirectory(Tier.LOCAL, "cannot make /x: Permission denied"),)
BEATS = (RankBeat(1, 3, 120, ((100, 99), (110, 109))),)

MEANT: list[tuple[FromAgent, Event]] = [
    (Report(()), events.Reported(AGENT, ())),
    (StopRequest(143, "SIGTERM"), events.StopAsked(143, "SIGTERM", AGENT)),
    (SaveReports(REPORTS), events.SavesReported(AGENT, REPORTS)),
    (Unwritable(BAD), events.DirectoriesUnwritable(AGENT, BAD)),
    (Heartbeat(BEATS), events.ProgressReported(AGENT, BEATS)),
    (InventoryPart("tcp://10.0.0.1:7", REPORTS), events.InventoryReceived(AGENT, "tcp://10.0.0.1:7", REPORTS)),
]


@pytest.mark.parametrize(("message", "event"), MEANT)
def test_a_message_becomes_an_event_that_the_journal_can_store(message: FromAgent, event: Event) -> None:
    assert event_of(AGENT, message) == event
    entry = JournalEntry(1.0, event)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(entry), type=JournalEntry) == entry


@pytest.mark.parametrize("message", [Heartbeat(), Acknowledge(), LogLine("rank", "text")])
def test_a_keepalive_message_is_not_an_event(message: FromAgent) -> None:
    assert event_of(AGENT, message) is None
