"""One round: one life of the training function on one set of ranks.

Everything that belongs to a round hangs off its `RoundState`, which is dropped whole when the next one begins, so that
nothing can leak across.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import InitVar, dataclass, field

from ....protocol.checkpoints import SaveId
from ....protocol.config.section_limits import LearnedLimits
from ....protocol.control.chaos import PlannedFault
from ....protocol.faults import Fault
from ....protocol.messages.controller_agent import RankBeat, Seat
from ....protocol.names import NO_ROUND, AgentName, Slot
from ....protocol.reports.checked_step import CheckedStep
from ....protocol.reports.position import Position
from .blame import HANGS, Blame, Finding, is_bare_death, judge
from .long_work import Activities
from .replicas import Dispute
from .resume_plan import ResumePlan
from .roster import AgentRecord, SlotRecord
from .saves import SaveRecord
from .stragglers import Straggler
from .verdicts import CaseKey, Verdict


@dataclass(slots=True)
class Times:
    """When each phase of a round began, in seconds of the controller's clock; None if it never did."""

    planned: float
    entered: float | None = None
    fault: float | None = None
    quiesced: float | None = None
    """When every rank was known to be out of the training function."""
    manned: float | None = None
    """When all processes of the next round were there."""
    resume_wait: float | None = None
    """When the next round began to wait for its checkpoint; None if it did not have to."""


@dataclass(slots=True)
class RoundState:
    """Who takes part in one round, and what is known of it."""

    index: int
    """0, 1, ...; NO_ROUND before the first."""
    seats: dict[int, SlotRecord]
    """The slot of each rank, in the order of ranks."""
    generations: dict[int, int]
    """Which process of that slot it is."""
    times: Times
    size: int = field(init=False)
    """How many ranks it has."""
    master_port: int = 0
    resumes_from: ResumePlan | None = None
    """None: it begins anew."""
    follows: str = ""
    """Why it was planned though nothing had failed; empty if it was not."""
    doubted: dict[tuple[int, int], tuple[str, ...]] = field(default_factory=dict[tuple[int, int], tuple[str, ...]])
    """Checks that could not be accepted before, by step and rank."""
    doubted_steps: tuple[int, ...] = field(init=False)
    chaos: tuple[PlannedFault, ...] = ()
    """Faults of its steps that its ranks were told."""
    idle_since: float | None = None
    """Since when no rank was in the function; None if that was not seen."""
    limits: LearnedLimits | None = None
    """Of sections and heartbeats, learned by earlier runs; None: those that were set count."""
    saved_step: int = -1
    """The furthest step of which a save of this round is complete, on any tier."""
    shard_steps: dict[int, int] = field(default_factory=dict[int, int])
    """The furthest step of which each rank has written its shard: it was there, whatever it told of itself last."""
    rank_of: dict[SlotRecord, int] = field(init=False)
    """The rank of each slot, whichever process is there now; `SlotRecord.rank` is that of the present one."""
    seats_of: dict[AgentName, tuple[Seat, ...]] = field(init=False)
    """As each agent is told them."""
    ranks_on: dict[str, int] = field(init=False)
    """How many ranks each node has."""
    groups: dict[str, int] = field(init=False)
    """The number of each node, in the order of its first rank."""
    findings: dict[tuple[str, int], Finding] = field(default_factory=dict[tuple[str, int], Finding])
    """What speaks of a fault, by slot and generation."""
    peer_errors: set[tuple[str, int]] = field(default_factory=set[tuple[str, int]])
    """Those of them that only say that some other rank is gone."""
    late: dict[int, str] = field(default_factory=dict[int, str])
    """Ranks that had to be given up, and why."""
    to_enter: set[int] = field(init=False)
    """Ranks that have not entered the function yet."""
    to_return: set[int] = field(init=False)
    """Ranks that have not returned from it yet."""
    to_settle: set[int] = field(default_factory=set[int])
    """After a fault: ranks that are not known to be out of it yet."""
    exited: set[int] = field(default_factory=set[int])
    """Ranks that have left the function with an exit code; see `SlotState.exit_code`."""
    broken: bool = False
    """Somebody has failed, and does not merely hang."""
    has_witness: bool = False
    """An agent has told of a failure, and would tell any later controller, too, until the next round is planned."""
    to_locate: set[int] | None = None
    """Ranks that are to tell where they are before the round is aborted; None while nobody is asked."""
    positions: dict[int, Position] = field(default_factory=dict[int, Position])
    """Where each rank was when the round hung, as far as it told."""
    activities: Activities = field(default_factory=Activities)
    """Which ranks wait for long work of other ranks, and which ranks do such work."""
    hang: str = ""
    """Why the round hung, for people."""
    shown: tuple[Slot, ...] = ()
    """Slots whose stacks people will want to see."""
    untimed: bool = False
    """A controller died while a fault was handled, or a fault came while there was none: nobody measured its phases."""
    runs_since: float | None = None
    """Since when the present controller has seen the function run on all ranks."""
    ran_s: float = 0.0
    """How long the function ran before the fault, in seconds, as far as this controller has seen it."""
    lost_agents: list[AgentRecord] = field(default_factory=list[AgentRecord])
    """Agents that were given up during this round."""
    counted: int = 0
    """Ranks that failed by themselves, as far as the budget knows."""
    verdict: Blame | None = None
    """Who is to blame; None: there is evidence that was not judged yet."""
    awaited: dict[SaveId, SaveRecord] = field(default_factory=dict[SaveId, SaveRecord])
    """Saves of which some ranks have said what became of their shards."""
    cancelled: tuple[SaveId, ...] = ()
    """Saves that ranks are told to give up, in order; see `saves/cancelled.py`."""
    beats: dict[int, RankBeat] = field(default_factory=dict[int, RankBeat])
    """How far each rank was when it was last heard of."""
    furthest_beat: int = -1
    """The greatest step in any of them."""
    heard_at: OrderedDict[AgentName, float] = field(default_factory=OrderedDict[AgentName, float])
    """When each agent with seats last told this controller for how long its ranks were silent, the oldest first."""
    printed_at: float = field(init=False)
    """Since when no rank is known to have printed anything."""
    pinged: dict[int, int] = field(default_factory=dict[int, int])
    """What had been pinged when a step's save was called, by whoever had pinged most."""
    checked: dict[int, CheckedStep] = field(default_factory=dict[int, CheckedStep])
    """By rank, the last results of which it is known what became of them."""
    unaccepted: dict[CaseKey, str] = field(default_factory=dict[CaseKey, str])
    """Results that were rejected again when their step ran again in place, and the device that computed each."""
    verdicts_told: set[tuple[int, str, Verdict]] = field(default_factory=set[tuple[int, str, Verdict]])
    """Of which step and check."""
    replicas: tuple[int, ...] = ()
    """By rank, the first one that holds the same parameters; empty while that is not known."""
    former_replicas: tuple[int, ...] = ()
    """The same of the round before, if that had the same world and function."""
    agreed_step: int = -1
    """The last step that began with the same parameters on all replicas."""
    dispute: Dispute | None = None
    """Why they are not the same any more."""
    stragglers: dict[int, Straggler] = field(default_factory=dict[int, Straggler])
    """Ranks that the others wait for just now."""
    stragglers_are_news: bool = False
    """Nobody has decided yet what becomes of them: that costs a look at everybody."""
    start_s: float = 0.0
    """How long it took from the plan to the first steps, once there are stragglers."""
    staying: set[int] = field(default_factory=set[int])
    """Stragglers that keep their seats, which was told."""
    _plain: list[SlotRecord] | None = None
    """Seats that had a plain program when they were looked at last."""
    before: InitVar["RoundState | None"] = None
    moved: InitVar[Sequence[int]] = ()
    """The round before, and the ranks that have another process than in it: only their agents are looked at."""

    def __post_init__(self, before: "RoundState | None", moved: Sequence[int]) -> None:
        self.size, self.printed_at = len(self.seats), self.times.planned
        self.doubted_steps = tuple(sorted({step for step, _ in self.doubted}))
        self.to_enter, self.to_return = set(self.seats), set(self.seats)
        if before is None:
            self.rank_of, self.seats_of = {}, {}
            self._reseat([], range(self.size))
        elif moved or self.size != before.size:
            self.rank_of, self.seats_of = before.rank_of.copy(), before.seats_of.copy()
            self._reseat(before.unseated(moved, self.size), moved)
        else:
            self.rank_of, self.seats_of = before.rank_of, before.seats_of
            self.ranks_on, self.groups = before.ranks_on, before.groups

    def unseated(self, moved: Sequence[int], size: int) -> list[SlotRecord]:
        """Who loses the seat that it has here, if the next round has `size` ranks, and other processes for `moved`."""
        return [self.seats[rank] for rank in (*moved, *range(size, self.size)) if rank < self.size]

    def _reseat(self, unseated: list[SlotRecord], moved: Sequence[int]) -> None:
        for record in unseated:
            del self.rank_of[record]
            self.seats_of.pop(record.agent.name, None)
        seated = {self.seats[rank]: rank for rank in moved}
        self.rank_of |= seated
        for agent in dict.fromkeys(record.agent for record in (*unseated, *seated)):
            if ranks := sorted(self.rank_of[record] for record in agent.slots.values() if record in self.rank_of):
                self.seats_of[agent.name] = tuple(Seat(self.seats[r].slot, self.generations[r], r) for r in ranks)
        self.ranks_on = {}
        for seats in sorted(self.seats_of.values(), key=lambda seats: seats[0].rank):
            node = self.seats[seats[0].rank].node
            self.ranks_on[node] = self.ranks_on.get(node, 0) + len(seats)
        self.groups = {node: number for number, node in enumerate(self.ranks_on)}

    def add(self, fault: Fault, rank: int, at: float, *, answered: bool = False) -> bool:
        """Note evidence that came at `at`; True if it is news.

        Of one process the first evidence stays, unless the same kind comes again with more detail, or a stronger one.
        How a process died is news, even if it is known that it did.
        """
        self.verdict = None
        self.broken = self.broken or fault.kind not in HANGS
        key = (fault.slot, fault.generation)
        is_news = self._merge(key, Finding(at, rank, fault, answered))
        if self.findings[key].fault.peer_error:
            self.peer_errors.add(key)
        else:
            self.peer_errors.discard(key)
        return is_news

    def _merge(self, key: tuple[str, int], finding: Finding) -> bool:
        known, fault = self.findings.get(key), finding.fault
        if known is None:
            self.findings[key] = finding
            return True
        was_bare = is_bare_death(known.fault)
        if known.fault.kind is fault.kind or was_bare:
            known.fault = fault
            known.answered = known.answered or finding.answered
            return was_bare and not is_bare_death(fault)
        if finding.strength < known.strength:
            self.findings[key] = finding
            return True
        return False

    @property
    def is_plain(self) -> bool:
        """Whether a rank runs a plain program, which knows nothing of perdure's."""
        if self._plain is None:
            self._plain = list(self.seats.values())
        while self._plain and not self._plain[-1].state.plain:  # a program never turns plain again
            self._plain.pop()
        return bool(self._plain)

    def judge(self) -> Blame:
        """Who is to blame, from all evidence so far."""
        if self.verdict is None:
            self.verdict = judge(list(self.findings.values()))
        return self.verdict


def before_the_first() -> RoundState:
    """What a job has as its present round until there is one: nobody takes part in it."""
    return RoundState(NO_ROUND, {}, {}, Times(0.0))
