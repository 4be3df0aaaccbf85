"""The state of the test of the nodes in pairs; see `policies/nodes/pair_test.py`."""

from enum import Enum

import msgspec

from ....protocol.names import AgentName
from ....protocol.reports.pair_test import EndResult, PairOrder, Trial
from .roster import SlotRecord


class PairPhase(Enum):
    UNUSED = "unused"
    PLANNED = "planned"
    """The test begins at `due_s`, unless the next round begins first."""
    STARTING = "starting"
    """The agents start the processes of a trial."""
    REDUCING = "reducing"
    """Those processes run their all-reduce."""
    DONE = "done"


class Link(msgspec.Struct):
    """Two slots with the same local rank on the nodes of a pair."""

    slots: tuple[SlotRecord, SlotRecord]
    results: dict[AgentName, EndResult] = {}
    """The answers to the current step."""


class PairTest(msgspec.Struct):
    phase: PairPhase = PairPhase.UNUSED
    due_s: float = 0.0
    """An age of the attempt, which survives a failover."""
    trial: Trial = Trial(0, 0)
    pairs: list[tuple[str, str]] = []
    """The nodes that the current trial joins."""
    links: dict[int, Link] = {}
    """The links of those pairs, by number."""
    orders: dict[AgentName, PairOrder] = {}
    awaited: set[AgentName] = set()
    """The agents that have yet to answer their order."""
    first_outcome: str = ""
    """What has failed in the first trial, for the log."""
    repeated: list[tuple[str, str]] = []
    """The pairs that the second trial repeats. In its other pairs, only the first node is in doubt."""
    obstacle: str | None = None
    """The first reason why a link has no result."""

    @property
    def is_running(self) -> bool:
        return self.phase in (PairPhase.STARTING, PairPhase.REDUCING)

    @property
    def needs_review(self) -> bool:
        return self.phase not in (PairPhase.UNUSED, PairPhase.DONE)
