"""What the agents' probes have shown about the job's file systems; see `policies/diagnosis/file_systems.py`."""

from enum import Enum

import msgspec

from ....protocol.names import AgentName
from ....protocol.reports.probes import ProbeReport
from .phase import Timer
from .progress import Progress


class Stall(Enum):
    """Whether the probes of most nodes are blocked, or the reads of several."""

    NONE = "none"
    SLOW = "slow"
    """They are, but they have soon returned the last time, so the job's timeouts run."""
    AWAITED = "awaited"
    """They are, and the job's timeouts are suspended."""
    OVERDUE = "overdue"
    """They are, but the job has waited for as long as it may."""


class FileSystems(msgspec.Struct):
    """The inquiries and their results. Points in time are ages of the attempt, which survive a failover."""

    inquiry: int = 0
    """The number of the latest request to all agents to probe the job's directories."""
    concluded: int = 0
    """The number of the latest inquiry that has shown whether most nodes are stalled."""
    concluded_s: float | None = None
    node_count: int = 0
    """How many nodes the latest inquiry has asked."""
    awaited: set[AgentName] = set()
    """The agents that have yet to answer it."""
    answering_nodes: set[str] = set()
    """The nodes whose probes have returned in it."""
    blocked: dict[AgentName, ProbeReport] = {}
    """The latest report of each agent that has a blocked probe."""
    blocked_reads: dict[AgentName, ProbeReport] = {}
    """The latest report of each agent that has a blocked read."""
    held_timers: dict[Timer, float] = {}
    """The expired timers that wait for the inquiry, each with the time to which it was moved."""

    stall: Stall = Stall.NONE
    description: str = ""
    """The directories and the nodes of the latest stall."""
    began_s: float = 0.0
    """When the current wait began."""
    ended_s: float = 0.0
    """When the latest stall ended."""
    is_second_wait: bool = False
    """The stall has outlasted one wait, and this one is for the restart."""
    position: tuple[int, int] | None = None
    """The round and the step of the latest stall."""
    spent_s: float = 0.0
    """How much of the allowed wait the earlier stalls at `position` have used."""
    was_brief: bool = False
    """The latest stall at `position` has ended within seconds."""
    overdue_read_round: int | None = None
    """The latest round that has failed because reads were blocked for the whole wait. They end with its processes."""
    failed_round: int | None = None
    """The latest round that has failed during a stall."""
    restarted_at: Progress | None = None
    """Where the training stood at the latest restart after an overdue stall."""

    @property
    def suspends_timeouts(self) -> bool:
        return self.stall is Stall.AWAITED

    @property
    def is_inquiring(self) -> bool:
        return self.concluded < self.inquiry

    @property
    def needs_review(self) -> bool:
        return bool(self.awaited or self.blocked) or self.is_inquiring or self.stall is not Stall.NONE
