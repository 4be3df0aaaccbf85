"""The state of one job: what is known, what is waited for, and what is to be done about it.

Reports are written into it (`agents/`, `saves/`), the rules of the present phase decide on it (`phases/`), and it knows
none of them.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from ....protocol.checkpoints import NO_FAULTS, FaultRate, SaveId
from ....protocol.exit_codes import POLICY_CODES, ExitCode
from ....protocol.faults import Fault
from ....protocol.messages.controller_agent import Directive, Given
from ....protocol.names import AgentName, Slot
from ....protocol.settings import Settings
from . import wording
from .budget import Budget
from .chaos import Chaos
from .commands import Command, Log
from .depots import Depots
from .events import StopAsked
from .learning import Learning
from .phase import ENDING, TRANSITIONS, IllegalTransition, JobPhase, Timer
from .retries import Past, Retries
from .roster import AgentRecord, LeftOut, Roster, SlotRecord, Standing
from .round import RoundState, before_the_first
from .saves import Saves
from .verdicts import Verdicts

STOP_GRACE_S = 10.0
"""How long agents may take to end their ranks, beyond `termination_grace_time`."""


@dataclass(frozen=True, slots=True)
class Death:
    """A process is dead, or given up, and nothing has followed from that yet.

    The same report may tell of its successor already, so all that counts of the process itself is kept here.
    """

    record: SlotRecord
    fault: Fault
    """How it ended, and which generation it was."""
    rank: int | None
    """Its rank in the present round; None if it had none."""
    by_itself: bool
    """Nobody has killed it or told it to end."""
    given_up: bool
    """The job had condemned it before."""
    ready_s: float
    """How long ago it came to the gate; 0 if it never did."""


@dataclass(frozen=True, order=True, slots=True)
class Claim:
    """A death that ends the job. The least one counts."""

    place: int
    """Of its code in POLICY_CODES, or behind them."""
    slot: str
    code: int
    reason: str


@dataclass(slots=True)
class StopState:
    """All ranks are to leave the function after a common step: the job is to end, or another round is planned."""

    request: StopAsked | None = None
    """The first request to end the job; None while nobody wants that."""
    planned: str = ""
    """Why another round is to follow though nothing has failed; empty if none is planned."""
    renews: bool = False
    """The planned round is to have new processes."""
    saved_before: int = -1
    """The furthest step that the present round had saved when the next one was planned."""
    step: int = -1
    """The step after which all ranks leave; -1 until it is known."""
    reasons: dict[str, float] = field(default_factory=dict[str, float])
    """When each request to end the job came first, by its reason."""
    until: float = 0.0
    """When whoever is not done is out of time."""
    saves_last: bool = False
    """No rank will leave by itself: the job ends as soon as the saves that are under way are done."""
    last_saves: set[int] = field(default_factory=set[int])
    """Their steps. Ranks train on meanwhile, and what they save later is not waited for."""
    own_handlers: bool = False
    """A trainer has its own handler for the stop signal, so ranks may leave without calling `should_stop`."""
    parked: set[int] = field(default_factory=set[int])
    repeats: int = 0
    park_stage: int = 0
    """Ranks that wait in a repeated `should_stop`, the repeated calls that do not wait, and see `parking.py`."""

    @property
    def holds(self) -> bool:
        return self.request is not None or bool(self.planned)


@dataclass(slots=True)
class JobState:
    """All that a job knows."""

    settings: Settings = field(default_factory=Settings)
    sources: Mapping[str, str] = field(default_factory=dict[str, str])
    """Where the values that somebody set for this controller are from."""
    other_settings: set[Given] = field(default_factory=set[Given])
    """What agents were given instead, as far as it was told."""
    phase: JobPhase = JobPhase.FORMING
    incarnation: int = 0
    """The number of the controller that leads, from 1 on."""
    revision: int = 0
    """Which rules apply; see `events.REVISION`."""
    node: str = ""
    """The machine of the controller that leads."""
    epoch: int = 0
    """Which journal this is: its first controller's wall time. Tells rounds of this job from those of others."""
    expected: int = 0
    """Agents that the launcher has started; 0 while nobody has said how many."""
    roster: Roster = field(default_factory=Roster)
    newcomers: list[AgentName] = field(default_factory=list[AgentName])
    """Agents that have joined, which is not told yet."""
    depots: Depots = field(init=False)
    round: RoundState = field(default_factory=before_the_first)
    """The present round, or the last one."""
    preview: RoundState | None = None
    """The first round as it is expected to be before it begins; see `policies/preview.py`."""
    plain: bool | None = None
    """See `Directive.plain`."""
    closed: RoundState | None = None
    """The round that ended last, until the next one runs and its story can be told."""
    completed: int = 0
    """Resilient functions that the job is through with."""
    gathered: set[SlotRecord] = field(default_factory=set[SlotRecord])
    """Slots that have come to the gate of a further function; some may have left it again."""
    deaths: list[Death] = field(default_factory=list[Death])
    claim: Claim | None = None
    """The death by which the job ends."""
    saves: Saves = field(default_factory=Saves)
    budget: Budget = field(default_factory=Budget)
    retries: Retries = field(default_factory=Retries)
    chaos: Chaos = field(default_factory=Chaos)
    verdicts: Verdicts = field(default_factory=Verdicts)
    learning: Learning = field(default_factory=Learning)
    stop: StopState = field(default_factory=StopState)
    operator_answers: dict[str, str] = field(default_factory=dict[str, str])
    """What its owner has asked, by the name of the request, and why it was refused; empty if it was not."""
    replicas_drift: bool = False
    """Their parameters differ since the program has it so: they are not compared any more."""
    warned_of_straggler: bool = False
    """People have read what becomes of one."""
    swapped: dict[int, Slot] = field(default_factory=dict[int, Slot])
    """Ranks whose seat was taken from a straggler, and who that was."""
    late_codes: dict[SlotRecord, int] = field(default_factory=dict[SlotRecord, int])
    """Exit codes other than 0 of processes that had left the training function."""
    code: int = 0
    """The exit code of the job, once it ends."""
    reason: str = ""
    level: str = "info"
    """How loud the end is told."""
    now: float = 0.0
    """Seconds of the controller's clock."""
    before: float = 0.0
    """The same at the event before: where another controller begins to lead, by the clock of the last one."""
    fault_rate: FaultRate = NO_FAULTS
    """Of the rounds before the present one."""
    timers: dict[Timer, float] = field(default_factory=dict[Timer, float])
    links: dict[AgentName, float] = field(default_factory=dict[AgentName, float])
    """Until when each agent whose connection has closed may come back."""
    grace_is_short: bool = False
    """These times were shortened, since ranks see broken connections."""
    commands: list[Command] = field(default_factory=list[Command])
    """What the present event has caused so far."""
    sent: dict[AgentName, Directive] = field(default_factory=dict[AgentName, Directive])
    """What each agent was last told."""
    touched: dict[AgentName, AgentRecord] = field(default_factory=dict[AgentName, AgentRecord])
    """Agents that may have to be told something else than before."""

    def __post_init__(self) -> None:
        self.depots = Depots(self.roster)

    # ---- what follows from it ---------------------------------------------------------------------------------

    @property
    def late_code(self) -> int:
        """With which code processes ended after the function was complete; 0 if all did well.

        Codes of policy come first, in the order of `POLICY_CODES`; of others the first slot's counts.
        """
        codes = [code for _, code in sorted(self.late_codes.items(), key=lambda item: item[0].slot)]
        return next((code for code in (*POLICY_CODES, *codes) if code in codes), 0)

    @property
    def reserves(self) -> list[SlotRecord]:
        """Who waits at the gate without a seat in the present round."""
        return [r for r in self.roster.slots() if r.rank is None and r.standing is Standing.READY]

    @property
    def keeps_saves(self) -> bool:
        """Whether there is a place for checkpoints."""
        return self.settings.save is not None or self.settings.non_persistent_local_ckpt_dir is not None

    @property
    def _reached(self) -> tuple[int, int]:
        """How far the job has come: resilient functions completed, and the furthest step of the present one."""
        return self.completed, self.budget.reached

    @property
    def past(self) -> Past:
        """What the next attempt is to know, should the job be queued again."""
        retries, cases = self.retries.hand_on(self._reached), self.verdicts.hand_on()
        return msgspec.structs.replace(retries, simulated=self.chaos.has_simulated, cases=cases)

    def function_of(self, save: SaveId) -> int:
        """In which of its resilient functions (0, 1, ...) this job saved it; -1: an earlier job did."""
        if save.epoch != self.epoch:
            return -1
        return sum(first <= save.round for first in self.budget.first_rounds) - 1

    # ---- changes ----------------------------------------------------------------------------------------------

    def move(self, phase: JobPhase) -> None:
        """Enter another phase.

        Raises:
            IllegalTransition: if no arrow leads there.
        """
        if phase not in TRANSITIONS[self.phase]:
            raise IllegalTransition(f"{self.phase.value} -> {phase.value}")
        self.phase = phase
        self.touch_all()

    def end(self, code: int, reason: str, *, level: str = "", retry: bool = False) -> bool:
        """Begin to stop. Returns whether that is news.

        level: of the log; an error unless the code is 0.
        retry: another attempt may be spared this failure: the code is REQUEUE instead, as often as is allowed.
        """
        if self.phase in ENDING:
            return False
        if retry:
            again, said = self.retries.ask(self.settings.num_job_retries_on_failure, self._reached)
            code, reason = ExitCode.REQUEUE if again else code, reason + said
        self._set_end(code, reason, level or ("error" if code else "info"))
        self.timers = {timer: at for timer, at in self.timers.items() if timer is Timer.ATTACH}
        self.arm(Timer.STOP, self.settings.termination_grace_time + STOP_GRACE_S)
        self.move(JobPhase.STOPPING)
        return True

    def end_otherwise(self, code: int, reason: str, *, level: str = "error") -> None:
        """The job ends already, and what has come to light since has the better claim to say how."""
        self._set_end(code, reason, level)
        self.touch_all()

    def _set_end(self, code: int, reason: str, level: str) -> None:
        self.code, self.reason, self.level = int(code), reason, level
        self.tell("ending", f"ending the job with code {int(code)}: {reason}", level=level)

    def taken_out_with(self, record: SlotRecord) -> list[SlotRecord]:
        """The slots that have no part in the job any more if `record` is left out; it is one of them."""
        agents = self.roster.on_node(record.node)
        by_node = self.settings.granularity == "node"
        return [r for agent in agents for r in agent.slots.values() if r is record or by_node]

    def has_stand_in(self, record: SlotRecord) -> bool:
        """Whether a reserve could take the place of `record` if that is left out."""
        taken_out = self.taken_out_with(record)
        return any(not reserve.suspect and reserve not in taken_out for reserve in self.reserves)

    def leave_out(self, suspects: Iterable[SlotRecord], why: str) -> None:
        """Seat nobody there any more."""
        suspects = list(suspects)
        for suspect in suspects:
            suspect.left_out |= {LeftOut.FAILS}
        self.tell("suspect", f"{why}: excluding {wording.listing(s.slot for s in suspects)}", level="error")

    def tell(self, event: str, text: str, *, level: str = "info", rank: int | None = None, **fields: object) -> None:
        """Write a line of the log. `fields` go to programs that read it; `slot` and `host` are also its own columns."""
        slot = fields.pop("slot", None)
        host = fields.pop("host", None)
        index = self.round.index if self.round.seats else None
        self.commands.append(
            Log(event, text, level, index, rank, str(slot) if slot else None, str(host) if host else None, fields)
        )

    def touch(self, agent: AgentRecord) -> None:
        """What `agent` is to do may have changed."""
        self.touched[agent.name] = agent

    def touch_all(self) -> None:
        self.touched.update(self.roster.agents)

    # ---- timers -----------------------------------------------------------------------------------------------

    def arm(self, timer: Timer, seconds: float) -> None:
        """Set a timer. While agents are still to come back it does not fire before they have had their time."""
        self.timers[timer] = max(self.now + seconds, self.timers.get(Timer.ATTACH, self.now))

    def is_due(self, timer: Timer) -> bool:
        """Whether `timer` has fired; if so it is gone, so that `deadline` never names a past instant twice."""
        at = self.timers.get(timer)
        if at is None or self.now < at:
            return False
        del self.timers[timer]
        return True
