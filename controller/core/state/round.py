"""The state of one round: one run of the training function on one set of ranks.

Everything that belongs to a round is kept in its `RoundState`. The next round replaces the whole object, so no state
leaks from one round to the next.
"""

from collections.abc import Sequence
from dataclasses import InitVar, dataclass, field
from typing import Any

from ....protocol.checkpoints import SaveId
from ....protocol.config.section_limits import LearnedLimits
from ....protocol.control.chaos import PlannedFault
from ....protocol.faults import Fault, FaultKind
from ....protocol.messages.controller_agent import Activity, SlotAssignment
from ....protocol.names import NO_ROUND, AgentName
from .resume_checks import RoundResume
from .resume_plan import ResumePlan
from .roster import SlotRecord
from .round_records import (
    RoundCheckpoints,
    RoundFaults,
    RoundHang,
    RoundOrders,
    RoundRescue,
    RoundRestart,
    RoundStall,
    RoundStandbys,
    RoundStragglers,
    RoundValidation,
    Times,
)
from .transfers import RoundTransfers


class Activities:
    """Which ranks of one round report that they wait for others or do long work.

    The controller only forwards this to all agents. `worker_runtime/agent/machine/long_work.py` explains the protocol.
    """

    __slots__ = ("_counts", "_of_rank")

    def __init__(self) -> None:
        self._of_rank: dict[int, Activity] = {}
        self._counts = dict.fromkeys(Activity, 0)

    def note(self, rank: int, activity: Activity) -> bool:
        """Record the activity of `rank`. Return whether `waiting` or `work` has changed."""
        if not activity and rank not in self._of_rank:
            return False
        before = self.waiting, self.work
        if previous := self._of_rank.pop(rank, None):
            assert self._counts[previous] > 0, "`_counts` counts every rank in `_of_rank`"
            self._counts[previous] -= 1
        if activity:
            self._of_rank[rank] = activity
            self._counts[activity] += 1
        return before != (self.waiting, self.work)

    @property
    def waiting(self) -> bool:
        """Whether any rank has used up half of its timeout and is waiting for other ranks."""
        return self._counts[Activity.WAITING] > 0

    @property
    def work(self) -> Activity:
        """The strongest kind of long work that any rank is doing; NONE if there is none."""
        return next((kind for kind in (Activity.DECLARED, Activity.SETUP) if self._counts[kind]), Activity.NONE)


@dataclass(slots=True)
class RoundState:
    """The plan and rank assignment of one round, the ranks that it waits for, and a record for each other concern."""

    index: int
    """The round's number, from 0; NO_ROUND before the first round."""
    assignments: dict[int, SlotRecord]
    """The slot of each rank, in rank order."""
    generations: dict[int, int]
    """The generation of each rank's process."""
    times: Times
    master_port: int = 0
    resumes_from: ResumePlan | None = None
    """None if the round starts without a checkpoint."""
    follows: str = ""
    """The reason for a planned restart; empty for any other round."""
    planned_moves: str = ""
    """The ranks that this restart has moved, for the log."""
    chaos: tuple[PlannedFault, ...] = ()
    """The injected step faults that have been sent to the ranks."""
    limits: LearnedLimits | None = None
    """Section and heartbeat timeouts learned by earlier runs; None if the configured ones apply."""
    reported_step: int = -1
    """The latest step in the agents' progress reports when an agent was last missed. Only the log uses it."""

    size: int = field(init=False)
    """The world size."""
    rank_of: dict[SlotRecord, int] = field(init=False)
    """The rank of each slot. Unlike `SlotRecord.rank`, it remains when the slot's process is replaced."""
    assignments_of: dict[AgentName, tuple[SlotAssignment, ...]] = field(init=False)
    """The rank assignments that are sent to each agent."""
    ranks_on: dict[str, int] = field(init=False)
    """The local world size of each node."""
    groups: dict[str, int] = field(init=False)
    """The group rank of each node. Nodes are ordered by their lowest rank."""

    to_enter: set[int] = field(init=False)
    """Ranks that have not entered the training function yet."""
    to_return: set[int] = field(init=False)
    """Ranks that have not returned from the training function yet."""
    to_settle: set[int] = field(default_factory=set[int])
    """Ranks that are not yet known to have left the training function after a fault."""
    exited: set[int] = field(default_factory=set[int])
    """Ranks that left the training function with an exit code; see `SlotState.exit_code`."""

    faults: RoundFaults = field(default_factory=RoundFaults)
    hang: RoundHang = field(init=False)
    stall: RoundStall = field(default_factory=RoundStall)
    restart: RoundRestart = field(default_factory=RoundRestart)
    resume: RoundResume = field(default_factory=RoundResume)
    activities: Activities = field(default_factory=Activities)
    validation: RoundValidation = field(default_factory=RoundValidation)
    checkpoints: RoundCheckpoints = field(default_factory=RoundCheckpoints)
    transfers: RoundTransfers = field(default_factory=RoundTransfers)
    orders: RoundOrders = field(default_factory=RoundOrders)
    rescue: RoundRescue = field(default_factory=RoundRescue)
    standbys: RoundStandbys = field(default_factory=RoundStandbys)
    stragglers: RoundStragglers = field(default_factory=RoundStragglers)

    _unmodified: list[SlotRecord] | None = None
    """Slots that may still be running an unmodified script; a cache for `is_unmodified_script`."""
    before: InitVar["RoundState | None"] = None
    moved: InitVar[Sequence[int]] = ()
    """Ranks whose process differs from the one in round `before`. Only their agents' assignments are rebuilt."""

    def __post_init__(self, before: "RoundState | None", moved: Sequence[int]) -> None:
        self.size = len(self.assignments)
        self.hang = RoundHang(printed_at=self.times.planned)
        self.to_enter = set(self.assignments)
        self.to_return = set(self.assignments)
        if before is None:
            self.rank_of = {}
            self.assignments_of = {}
            self._reassign([], range(self.size))
        elif moved or self.size != before.size:
            self.rank_of = before.rank_of.copy()
            self.assignments_of = before.assignments_of.copy()
            self._reassign(before.unassigned(moved, self.size), moved)
        else:
            # No process has changed. Sharing the tables costs nothing per rank, and lets others test for that with
            # `is`.
            self.rank_of = before.rank_of
            self.assignments_of = before.assignments_of
            self.ranks_on = before.ranks_on
            self.groups = before.groups

    def unassigned(self, moved: Sequence[int], size: int) -> list[SlotRecord]:
        """Return the slots that lose their rank if the next round has `size` ranks and reassigns those in `moved`."""
        return [self.assignments[rank] for rank in (*moved, *range(size, self.size)) if rank < self.size]

    def _reassign(self, unassigned: list[SlotRecord], moved: Sequence[int]) -> None:
        for record in unassigned:
            del self.rank_of[record]
            self.assignments_of.pop(record.agent.name, None)
        assigned = {self.assignments[rank]: rank for rank in moved}
        self.rank_of |= assigned
        for agent in dict.fromkeys(record.agent for record in (*unassigned, *assigned)):
            if ranks := sorted(self.rank_of[record] for record in agent.slots.values() if record in self.rank_of):
                self.assignments_of[agent.name] = tuple(
                    SlotAssignment(self.assignments[r].slot, self.generations[r], r) for r in ranks
                )
        self.ranks_on = {}
        for assignments in sorted(self.assignments_of.values(), key=lambda assignments: assignments[0].rank):
            node = self.assignments[assignments[0].rank].node
            self.ranks_on[node] = self.ranks_on.get(node, 0) + len(assignments)
        self.groups = {node: number for number, node in enumerate(self.ranks_on)}

    @property
    def resumed_step(self) -> int | None:
        """The step of the checkpoint that the round resumes from, if any."""
        return self.resumes_from and self.resumes_from.resume.step

    @property
    def resumed_save(self) -> SaveId | None:
        """The checkpoint that the round resumes from, if any."""
        return self.resumes_from and self.resumes_from.resume.save

    def highest_step(self) -> int:
        """Return the highest step in the latest reports of the round's slots."""
        return max(record.state.step for record in self.assignments.values())

    def has_lost_memory(self) -> bool:
        """Whether a node has taken its staging buffers along, or their contents may be wrong."""
        if any(slot.agent.lost for slot in self.assignments.values()):
            return True
        return self.standbys.objection is not None

    def has_any_left(self) -> bool:
        """Return whether any rank has returned because of a stop, and not because the training is complete."""
        return any(record.state.left for record in self.assignments.values())

    def new_fault(self, rank: int, kind: FaultKind, message: str, **details: Any) -> Fault:
        """Return a fault of the process that was given `rank` in this round. details: further fields of `Fault`"""
        return Fault(self.assignments[rank].slot, self.generations[rank], self.index, kind, message, **details)

    @property
    def is_unmodified_script(self) -> bool:
        """Whether any rank runs an unmodified script, which calls no resilient function."""
        if self._unmodified is None:
            self._unmodified = list(self.assignments.values())
        while self._unmodified and not self._unmodified[-1].state.plain:  # once false, `plain` never becomes true again
            self._unmodified.pop()
        return bool(self._unmodified)


def before_the_first() -> RoundState:
    """Return the empty round that stands in for the current one until the first round begins."""
    return RoundState(NO_ROUND, {}, {}, Times(0.0))
