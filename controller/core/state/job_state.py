"""The complete state of one job, including its timers and pending commands.

Event handlers (`agents/`, `saves/`) write to this state and the phases' rules (`phases/`) act on it. This module
imports none of them.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec
from msgspec import field
from msgspec.structs import replace

from ....protocol.checkpoints import SaveId
from ....protocol.control.script_requests import CommandLimits, FrameworkSave
from ....protocol.exit_codes import POLICY_CODES, ExitCode
from ....protocol.faults import ExpiredTimeout, Fault
from ....protocol.log_events.base import LogEvent
from ....protocol.log_events.blame import NodeClearedEvent
from ....protocol.log_events.faults import NodeHealthEvent, SuspectEvent
from ....protocol.log_events.job import EndingEvent, OperatorEvent, StopStepEvent
from ....protocol.messages.controller_agent import Directive, ExplicitSetting
from ....protocol.names import AgentName, Slot
from ....protocol.reports.risk import Gap
from ....protocol.settings import Settings
from . import wording
from .bad_ports import BadPorts
from .budget import LONG_ROUND_S, Budget
from .chaos import Chaos
from .commands import Answer, Command, Log
from .daemons import CheckpointDaemons
from .debuggers import Debuggers
from .diagnoses import Diagnoses
from .doubts import Doubt, Reason
from .durable_copy import DurableCopy
from .editions import Editions
from .events import StopAsked
from .file_systems import FileSystems
from .learning import Learning
from .nodes import Nodes, Place
from .operator import OperatorState, PendingRequest
from .optional_parts import PartsState
from .pair_test import PairTest
from .phase import ENDING, IN_THE_FUNCTION, TRANSITIONS, IllegalTransition, JobPhase, Timer
from .preventive_moves import PlannedMove, PreventiveMoves
from .progress import Progress
from .resume_checks import JobResumes
from .retries import AttemptCarryover, FunctionProgress, Retries
from .risk import RiskState
from .roster import AgentRecord, Roster, SlotRecord
from .round import RoundState, before_the_first
from .saves import Saves
from .script import ScriptState
from .silent_nodes import SilentNodes
from .storage import SaveOutcomes, TentativeRestart
from .suspect_nodes import FailedImports
from .training import CommittedStep, TrainingState
from .transfers import Speeds, TierObstacle
from .unwritable_nodes import UnwritableNodes

SAT_OUT_LIMIT = 8
"""How many nodes that have sat out are passed to the next attempt."""

STOP_GRACE_S = 10.0
"""How long agents may take to stop their ranks, in addition to `termination_grace_time`."""


@dataclass(frozen=True, slots=True)
class Death:
    """A process that has died or been given up, and that `policies/processes/deaths.py` has yet to handle.

    The same report may already describe the slot's next process, so the facts about the dead one are copied here.
    """

    record: SlotRecord
    fault: Fault
    """How the process ended, and its generation."""
    rank: int | None
    """Its rank in the current round, if any."""
    by_itself: bool
    """Whether it ended without being killed or ordered to exit by perdure."""
    given_up: bool
    """Whether the controller had already ordered it to be killed."""
    ready_s: float
    """Seconds since it first reached the restart barrier; 0 if it never did."""


@dataclass(frozen=True, slots=True)
class AgentLoss:
    """An agent that was declared lost; see `agents/losses.py`."""

    agent: AgentRecord
    why: str
    round: int | None
    """The round at that time; None before the first."""
    step: int
    """The last step that the round was known to have reached, or -1."""
    timeout: ExpiredTimeout | None


@dataclass(frozen=True, slots=True)
class EarlyLoss:
    """An agent that was given up before `heartbeat_timeout`; see `policies/nodes/early_loss.py`."""

    agent: AgentRecord
    round: int
    rank_count: int
    """How many ranks have counted as failed only because of that."""


@dataclass(frozen=True, order=True, slots=True)
class ExitCause:
    """A process death that ends the job. If there are several, the smallest determines the exit code."""

    place: int
    """The index of its exit code in POLICY_CODES, or the length of POLICY_CODES for any other code."""
    slot: str
    code: int
    reason: str


class StopState(msgspec.Struct):
    """The state of an orderly stop after a common step, either to end the job or for a planned restart."""

    request: StopAsked | None = None
    """The request to end the job, if any."""
    asked: StopAsked | None = None
    """The request of `perdure stop`, while it can be called off; see `phases/operator_stop.py`."""
    stoppers: list[str] = []
    """The names of the operator requests that wait until it is called off, or the job has ended."""
    awaits_agents: bool = False
    """Whether the job has ended, except that its agents must exit before those requests are answered."""
    cause: str | None = None
    """Why Slurm has sent the signal behind `request`, if that is known; see `policies/stops/stop_cause.py`."""
    awaits_cause: bool = False
    is_preemption: bool = False
    held_effect: str | None = None
    """The end of the stop's first log line, while that waits for the cause."""
    held_step: StopStepEvent | None = None
    """The line that follows it."""
    planned: str = ""
    """The reason for a planned restart; empty if none is planned."""
    move: PlannedMove | None = None
    """The preventive move that the planned restart carries out, if any."""
    renews: bool = False
    """Whether the planned restart replaces all processes."""
    saved_before: int = -1
    """The highest step that the round had saved when the restart was planned."""
    step: int = -1
    """The step after which all ranks stop; -1 until it is agreed."""
    reasons: dict[str, float] = {}
    """When each request to end the job first arrived, by its reason."""
    until: float = 0.0
    """The deadline for the whole stop; see `policies/stops/stop_deadline.py`."""
    began: float = 0.0
    """When that deadline was started."""
    is_extended: bool = False
    """Whether the deadline is later than the settings alone would make it."""
    advancing: set[int] = set()
    """The steps of the checkpoints that have reported progress since `began`."""
    advanced_at: float | None = None
    """When one of them last did."""
    review_at: float = 0.0
    """When to check again whether the last checkpoint will meet the deadline."""
    has_begun_save: bool = False
    has_stored_step: bool = False
    """These two follow the checkpoint of `request`; see `saves/tracking/lead_time.py`."""
    saves_last: bool = False
    """Whether the job ends as soon as the checkpoints in progress are done, without waiting for the ranks."""
    last_saves: set[int] = set()
    """The steps of those checkpoints. Ranks keep training, but later checkpoints are not waited for."""
    own_handlers: bool = False
    """Whether a trainer handles the stop signal itself, so that ranks may exit without calling `should_stop`."""
    parked: set[int] = set()
    """Ranks that are blocked in a repeated call of `should_stop`; see `policies/stops/parked_ranks.py`."""
    repeats: int = 0
    """How many repeated calls of `should_stop` return without blocking."""
    park_phase: int = 0
    tentative: TentativeRestart | None = None
    """Set while the planned restart can be called off; see `phases/tentative_restart.py`."""
    operators: list[str] = []
    """The names of the operator requests that wait for the outcome of the planned restart."""

    @property
    def holds(self) -> bool:
        return self.request is not None or bool(self.planned)


class JobState(msgspec.Struct):
    """Everything that the controller's state machine knows about a job."""

    settings: Settings = field(default_factory=Settings)
    sources: Mapping[str, str] = {}
    """Where each explicitly set value in `settings` came from."""
    other_settings: set[ExplicitSetting] = set()
    """Agents' settings that differ from the controller's and have been logged."""
    phase: JobPhase = JobPhase.FORMING
    incarnation: int = 0
    """The number of the current controller, from 1."""
    node: str = ""
    """The node that the current controller runs on."""
    quoted_run_dir: str = ""
    """See `Opened.quoted_run_dir`."""
    is_in_slurm: bool = False
    """See `Opened.is_in_slurm`."""
    editions: Editions = msgspec.field(default_factory=Editions)
    is_requeued: bool = False
    """See `Opened.is_requeued`."""
    ignores_edits: bool = False
    """See `Opened.ignores_edits`."""
    attempt_id: int = 0
    """Distinguishes this job's checkpoints from other jobs'. From the first round on, only a rollback changes it."""
    began: float = 0.0
    """When the attempt began, in seconds on the current controller's clock."""
    began_wall: float = 0.0
    """The same moment as a Unix time, by the wall clock of the current controller's host."""
    origin: float = 0.0
    """See `Welcome.origin`."""
    expected: int = 0
    """The number of agents that the launcher has started; 0 while unknown."""
    full_size: int = 0
    """The world size with all of the job's agents; see `agents/sizing.py`."""
    fixed_size: int = 0
    """The size that the job keeps by default: that of its latest round, or at first the number of launched ranks."""
    nnodes: tuple[AgentName, str] | None = None
    """The first agent that was given `--nnodes`, and the option's value."""
    node_ranks: dict[int, AgentName] = {}
    """The latest agent with each value of `--node-rank`."""
    has_warned_of_cpus: bool = False
    has_warned_of_domains: bool = False
    user: int = 0
    """See `Opened.user`."""
    declined_tier: TierObstacle | None = None
    """Why the job runs without the directory that `replication` implies."""
    max_size: int = 0
    """The largest world size that `--nnodes` allows; 0 without that option."""
    smallest: tuple[int, int] | None = None
    """The smallest world size below `full_size` that a round has had, and `full_size` at that time."""
    roster: Roster = field(default_factory=Roster)
    nodes: Nodes = field(default_factory=Nodes)
    newcomers: list[AgentName] = []
    """Agents that have joined but have not been logged yet."""
    unlogged_losses: dict[str, list[AgentLoss]] = {}
    """The lost agents that have not been logged yet, by node."""
    early_losses: dict[AgentName, EarlyLoss] = {}
    """The agents that were given up early, and have not connected since."""
    silence: SilentNodes = field(default_factory=SilentNodes)
    _daemons: CheckpointDaemons | None = None
    round: RoundState = field(default_factory=before_the_first)
    """The current round, or the last one while no round runs."""
    preview: RoundState | None = None
    """The expected first round, before it begins; see `policies/processes/preview.py`."""
    unmodified_script: bool | None = None
    """See `Directive.plain`."""
    closed: RoundState | None = None
    """The last failed round. It is kept until the next round runs and the recovery has been logged."""
    completed: int = 0
    """The number of resilient functions that have completed."""
    gathered: set[SlotRecord] = set()
    """Slots that have reached the restart barrier of the next function. Some may have left it since."""
    deaths: list[Death] = []
    exit_cause: ExitCause | None = None
    """The death that determines the job's exit code."""
    failed_imports: FailedImports = field(default_factory=FailedImports)
    saves: Saves = field(default_factory=Saves)
    copy: DurableCopy = field(default_factory=DurableCopy)
    outcomes: dict[int, SaveOutcomes] = {}
    """How the newest checkpoints of each resilient function have ended."""
    speeds: Speeds = field(default_factory=Speeds)
    ends_at: float | None = None
    """When the scheduler kills the job, on the current controller's clock; None if that is unknown."""
    is_at_time_limit: bool = False
    """Whether the end of the allocation ends this attempt; see `policies/stops/stop_cause.py`."""
    training: TrainingState = field(default_factory=TrainingState)
    resumes: JobResumes = field(default_factory=JobResumes)
    budget: Budget = field(default_factory=Budget)
    retries: Retries = field(default_factory=Retries)
    chaos: Chaos = field(default_factory=Chaos)
    diagnoses: Diagnoses = field(default_factory=Diagnoses)
    learning: Learning = field(default_factory=Learning)
    stop: StopState = field(default_factory=StopState)
    evictions: dict[AgentName, StopAsked] = {}
    """The requests of evicted agents that are still being collected."""
    leaving: list[AgentName] = []
    """Evicted agents whose remaining processes are ended before the next round."""
    replacement_is_late: bool = False
    """Whether `replacement_timeout` has expired since the last round began."""
    operator: OperatorState = field(default_factory=OperatorState)
    replicas_drift: bool = False
    """Whether replicas are no longer compared, because the program itself makes their parameters differ."""
    warned_of_straggler: bool = False
    """Whether the log has already mentioned that `on_straggler=log` replaces no rank."""
    swapped: dict[int, Slot] = {}
    """For each rank that was moved off a straggling slot, that slot."""
    preventive: PreventiveMoves = field(default_factory=PreventiveMoves)
    unwritable: UnwritableNodes = field(default_factory=UnwritableNodes)
    ports: BadPorts = field(default_factory=BadPorts)
    pair_test: PairTest = field(default_factory=PairTest)
    late_codes: dict[SlotRecord, int] = {}
    """Non-zero exit codes of processes that exited after they had left the training function."""
    parts: PartsState = field(default_factory=PartsState)
    risk: RiskState = field(default_factory=RiskState)
    debuggers: Debuggers = field(default_factory=Debuggers)
    file_systems: FileSystems = field(default_factory=FileSystems)
    script: ScriptState = field(default_factory=ScriptState)
    code: int = 0
    """The job's exit code, once it is ending."""
    reason: str = ""
    root_cause: str | None = None
    """See `Finished`."""
    end_timeout: ExpiredTimeout | None = None
    """The timeout that `reason` reports."""
    completes_training: bool = False
    """The script has run to its own end, and not to a stop or to `exit_interval`."""
    level: str = "info"
    """The log level of the job's end."""
    now: float = 0.0
    """The time of the current event, in seconds on the controller's clock."""
    before: float = 0.0
    """The time of the previous event. During a failover, this is on the previous controller's clock."""
    timers: dict[Timer, float] = {}
    postponed: dict[Timer, tuple[float, float]] = {}
    """For each timer that waits for reconnecting agents: the time to which it was postponed, and its own duration."""
    links: dict[AgentName, float] = {}
    """The deadline for each disconnected agent to reconnect."""
    grace_is_short: bool = False
    """Whether the deadlines in `links` were shortened because ranks report broken connections."""
    commands: list[Command] = []
    """The commands that the current event has produced so far."""
    sent: dict[AgentName, Directive] = {}
    """The last directive that was sent to each agent."""
    touched: dict[AgentName, AgentRecord] = {}
    """Agents whose directive may have changed."""

    # ---- derived values ---------------------------------------------------------------------------------------

    @property
    def daemons(self) -> CheckpointDaemons:
        """The agents' checkpoint daemons. Do not keep the result across a change of the roster."""
        if self._daemons is None or self._daemons.version != self.roster.version:
            self._daemons = CheckpointDaemons(self.roster)
        return self._daemons

    @property
    def awaits_reconnection(self) -> bool:
        """Whether the controller waits for its agents to reconnect, after a failover or an outage of the network."""
        return Timer.ATTACH in self.timers

    @property
    def awaits_inventory(self) -> bool:
        """Whether an agent has yet to list its checkpoints, and no wait for that has expired."""
        return not self.roster.without_inventory <= self.saves.late_agents

    @property
    def has_dismissed_agents(self) -> bool:
        """Whether the agents exit as soon as they have stopped their ranks."""
        return self.phase in ENDING and not self.saves.carried and not self.copy.is_active

    @property
    def has_local_tier(self) -> bool:
        return self.settings.non_persistent_local_ckpt_dir is not None

    @property
    def needs_local_tier(self) -> bool:
        """Whether the job has a local tier that it cannot do without."""
        return self.has_local_tier and not self.settings.has_optional_tier

    @property
    def is_save_frameworks(self) -> bool:
        """Whether the script's framework writes its own checkpoints to `save`."""
        return self.script.limits.saves_itself and self.settings.trainer_save_dir == self.settings.save

    @property
    def has_megatrons_writer(self) -> bool:
        """Whether Megatron writes the durable checkpoints at present, so that the ledger lacks them."""
        return self.script.is_megatron and self.command_limits.saves_itself

    @property
    def may_load_unseen(self) -> bool:
        """Whether the script or its framework may load another checkpoint than the round's."""
        if self.settings.trainer_save_dir is not None or self.risk.latest.first_gap is Gap.OWN_CHECKPOINTS:
            return True
        return self.script.own_saves_round >= 0 or self.script.framework_function == self.completed

    @property
    def round_function(self) -> int:
        """The index of the resilient function that the latest round has run."""
        return self.function_of(self.save_id(0)) if self.round.assignments else 0

    @property
    def late_code(self) -> int:
        """The exit code of processes that failed after the training function had completed, or 0.

        Codes in `POLICY_CODES` take precedence, in that order. Otherwise the first slot's code is used.
        """
        codes = [code for _, code in sorted(self.late_codes.items(), key=lambda item: item[0].slot)]
        return next((code for code in (*POLICY_CODES, *codes) if code in codes), 0)

    @property
    def given_minimum(self) -> int | None:
        """The `min_world_size` of the user, the script or a range of nodes; None if the default applies."""
        least = self.settings.min_world_size
        return None if least == "auto" else least

    @property
    def least_size(self) -> int:
        """How far the job may shrink, apart from the rules on its sizes; see `agents/sizing.py`."""
        if self.given_minimum:
            return self.given_minimum
        if self.script.resizing_feature:
            return 1
        return max(self.fixed_size, 1)

    @property
    def keeps_saves(self) -> bool:
        """Whether a checkpoint directory is configured on either tier."""
        return self.settings.save is not None or self.has_local_tier

    @property
    def tracks_checkpoints(self) -> bool:
        """Whether the job would learn of a checkpoint of its training. A script may also save without a report."""
        script = self.script
        if self.unmodified_script or self.round.is_unmodified_script:
            return False
        if self.settings.trainer_save_dir is not None or script.own_saves_round >= 0 or script.framework_step >= 0:
            return True
        if self.keeps_saves:
            return True
        # A framework's script may name its directory only when its training begins.
        return script.phase.round < 0 and any(agent.framework for agent in self.roster.agents.values())

    @property
    def is_unstored_attempt(self) -> bool:
        """Whether this attempt counts as a retry if it ends now; see `policies/retries/unstored_attempts.py`."""
        if self.retries.has_stored or self.stop.is_preemption:
            return False
        if self.retries.has_failed_to_store:
            return True
        return self.is_at_time_limit and self.tracks_checkpoints and not self._may_save_unseen

    @property
    def _may_save_unseen(self) -> bool:
        """Whether a hand-written loop has trained without any use of the job's checkpoints."""
        script = self.script
        if not self.round.assignments or self.round.resumes_from is not None:
            return False
        if script.phase.round >= 0 or script.own_saves_round >= 0 or self.settings.trainer_save_dir is not None:
            return False
        has_saved = self.stop.has_begun_save or any(each.is_attempted for each in self.outcomes.values())
        return not has_saved and max(self.budget.furthest_step, self.round.highest_step(), self.stop.step - 1) > 0

    @property
    def age_s(self) -> float:
        """The time since the attempt began. Unlike `now`, it continues across a failover."""
        return self.now - self.began

    @property
    def round_run_s(self) -> float:
        """How long this controller has seen the current round run, up to its fault if it has had one."""
        times = self.round.times
        is_on_former_clock = times.untimed and self.phase not in IN_THE_FUNCTION
        if times.ran_s or times.runs_since is None or is_on_former_clock:
            return times.ran_s
        return max(self.now - times.runs_since, 0.0)

    @property
    def pending_save(self) -> FrameworkSave | None:
        """The framework's oldest unfinished save in the current round."""
        pending = self.script.pending_save
        if pending is None or pending.round != self.round.index:
            return None
        return pending

    @property
    def command_limits(self) -> CommandLimits:
        """The commands that the current resilient function cannot obey."""
        limits = self.script.limits
        return limits if limits.round >= self.budget.first_round else CommandLimits()

    @property
    def _is_stopped(self) -> bool:
        """Whether the training is stopped on request, at `exit_interval`, or by the script's own exit with REQUEUE."""
        if self.stop.request is not None or self.late_code == ExitCode.REQUEUE:
            return True
        if self.exit_cause is not None and self.exit_cause.code == ExitCode.REQUEUE:
            return True
        return self._has_returned and self.script.exit_step > 0

    @property
    def _has_returned(self) -> bool:
        """Whether the latest round's resilient function has returned, and the next one has had no round."""
        return self.completed > 0 and self.round.index < self.budget.first_round

    @property
    def _has_returned_early(self) -> bool:
        """Whether that function may have steps left, so that the next attempt would continue it."""
        if not self._has_returned:
            return False
        # A framework also leaves its loop at limits of its own, such as Megatron's `exit_duration_in_mins`.
        phase = self.script.phase
        is_unfinished = phase.round == self.round.index and not phase.is_finished
        return is_unfinished or self._is_stopped

    @property
    def _reached(self) -> tuple[int, int]:
        """The number of resilient functions that need no further attempt, and the highest step of the next one."""
        if self._has_returned_early:
            return self.completed - 1, self.retries.last_return.step
        return self.completed, self.budget.reached

    @property
    def is_retry(self) -> bool:
        """Whether a failure has led to this attempt, and the training has made no progress since."""
        return self.retries.row(self._reached) > 0

    @property
    def may_requeue(self) -> bool:
        """Whether `num_job_retries_on_failure` allows another attempt after a failure."""
        limit = self.settings.num_job_retries_on_failure
        return limit is None or self.retries.row(self._reached) < limit

    @property
    def progress(self) -> Progress:
        """A mark of the present, for `has_advanced`."""
        function, step = self._reached
        if self.round.index >= self.budget.counts_from:
            step = max(step, self.round.resumed_step or -1)
        return Progress(function, step + 1, self.round.index)

    def has_advanced(self, since: Progress) -> bool:
        """Whether the training has made progress since the mark was taken."""
        budget = self.budget
        function, step = self._reached
        if function != since.function:
            return function > since.function
        if since.round < budget.counts_from and budget.rolled_back_to is not None:
            return step > budget.rolled_back_to + 1  # the steps of the mark have been abandoned
        has_steps = step >= 0 or self.round.resumes_from is not None or self.retries.earlier_progress[1] >= 0
        if not has_steps:  # a script that runs unmodified may report none
            return since.round < self.round.index and self._worked_s >= LONG_ROUND_S
        return step > since.step

    @property
    def _worked_s(self) -> float:
        """How long the current round has run without hanging."""
        if self.file_systems.failed_round == self.round.index:
            return 0.0
        first = next(iter(self.round.faults.reports.values()), None)
        return self.round_run_s - (0.0 if first is None else first.fault.stale_s)

    def was_in_doubt(self, node: str) -> bool:
        """Whether the node had sat out or failed before the current failures of the infrastructure began."""
        first_round = self.budget.infrastructure.first_round
        if first_round is None:
            return False
        failure = self.nodes.of(Reason.FAILED).get(node)
        return self.nodes.has(node, Reason.SAT_OUT) or (failure is not None and failure.since.round < first_round)

    def nodes_to_avoid(self) -> dict[str, Doubt]:
        """Return the nodes that a requeue would avoid now, worst first."""
        return self.nodes.to_avoid(agent.node for agent in self.roster.agents.values())

    def function_progress(self) -> FunctionProgress:
        """Return the progress of the current resilient function."""
        budget = self.budget
        times = self.round.times
        worked_s = 0.0
        if times.runs_since is not None and budget.counts_time(self.round, self.settings):
            worked_s = times.ran_s or self.now - times.runs_since
        return FunctionProgress(budget.reached, budget.restarts_at(-1, worked_s), worked_s)

    @property
    def past(self) -> AttemptCarryover:
        """The history to pass to the next attempt if the job is requeued."""
        progress = self.retries.last_return if self._has_returned_early else self.function_progress()
        stopped_after_s = 0.0
        if self._is_stopped and self.round.times.fault is None:  # `Retries.failed` judges a round that has failed
            stopped_after_s = progress.worked_s
        retries = self.retries.for_next_attempt(self._reached, progress.restarts, stopped_after_s=stopped_after_s)
        cases = self.diagnoses.for_next_attempt()
        sat_out = tuple(self.nodes.worst([Reason.SAT_OUT]))[:SAT_OUT_LIMIT]
        retries = replace(retries, skips=self.training.skips, benched=sat_out)
        unstored_stops = 0
        if not self.retries.has_stored:
            unstored_stops = self.retries.unstored_before + self.is_unstored_attempt
        return replace(
            retries,
            simulated=self.chaos.has_simulated,
            cases=cases,
            edition=self.editions.for_next_attempt,
            committed=self.committed_step,
            unstored_stops=unstored_stops,
            stop_s=self.speeds.next_stop_s,
            is_measured=self.speeds.is_measured,
            unfinished_stop_s=self.speeds.next_unfinished_stop_s,
        )

    @property
    def save_directory(self) -> str | None:
        """The directory of the durable checkpoints, whichever writer saves them."""
        return self.settings.save or self.settings.trainer_save_dir

    @property
    def committed_step(self) -> CommittedStep | None:
        """The newest step in `save`, which a requeue will look for."""
        known = self.training.committed
        home = self.training.first_directory
        if home is None:
            return known
        candidates: list[CommittedStep] = []
        # The records show which of perdure's checkpoints are left. It never deletes the framework's last one.
        if known is not None and known.is_frameworks:
            candidates.append(known)
        good = [record for record in self.saves.records.values() if record.durable_is_good]
        steps = [record.step for record in good if not self.training.abandons(record)]
        if steps and self.settings.save is not None:
            others = () if self.settings.save == home else (self.settings.save,)
            candidates.append(CommittedStep(max(steps), home, self.editions.commands, others))
        return max(candidates, key=lambda committed: committed.step, default=None)

    @property
    def is_last_round(self) -> bool:
        """Whether `max_iterations` allows no round after the current one."""
        limit = self.settings.max_iterations
        return limit is not None and self.round.index + 1 - self.preventive.free_rounds >= limit

    def save_id(self, step: int) -> SaveId:
        """Return the ID of the current round's checkpoint of `step`."""
        return SaveId(step, self.attempt_id, self.round.index)

    def is_of_round(self, save: SaveId) -> bool:
        """Whether the checkpoint `save` belongs to the current round."""
        return save.attempt_id == self.attempt_id and save.round == self.round.index

    def function_of(self, save: SaveId) -> int:
        """Return the index of the resilient function that saved the checkpoint, or -1 if an earlier job saved it."""
        if save.attempt_id != self.attempt_id:
            return -1
        return bisect_right(self.budget.first_rounds, save.round, lo=1) - 1

    def former_directory(self, save: SaveId) -> str:
        """See `Resume.directory`."""
        return self.saves.moves.former_directory(save, self.settings.save)

    # ---- changes ----------------------------------------------------------------------------------------------

    def move(self, phase: JobPhase) -> None:
        """Move the job to another phase.

        Raises:
            IllegalTransition: If `TRANSITIONS` does not allow the change.
        """
        if phase not in TRANSITIONS[self.phase]:
            raise IllegalTransition(f"{self.phase.value} -> {phase.value}")
        self.phase = phase
        self.touch_all()

    def end(
        self, code: int, reason: str, *, level: str = "", retry: bool = False, timeout: ExpiredTimeout | None = None
    ) -> bool:
        """Begin to end the job. Return False if it is already ending.

        level: the log level; by default an error unless `code` is 0.
        retry: another attempt might succeed, so exit with REQUEUE if `num_job_retries_on_failure` allows it.
        timeout: the timeout that `reason` reports.
        """
        if self.phase in ENDING:
            return False
        self.speeds.last_round_s = self.round_run_s
        if retry:
            again, suffix = self.retries.ask(self.settings.num_job_retries_on_failure, self._reached)
            if again:
                code = ExitCode.REQUEUE
            reason = reason + suffix
        self._set_end(code, reason, level or ("error" if code else "info"), timeout)
        self.timers = {timer: at for timer, at in self.timers.items() if timer is Timer.ATTACH}
        self.arm(Timer.STOP, self.settings.termination_grace_time + STOP_GRACE_S)
        self.move(JobPhase.STOPPING)
        return True

    def override_end(self, code: int, reason: str, *, level: str = "error") -> None:
        """Replace the exit code and reason of a job that is already ending."""
        self.root_cause = None
        self._set_end(code, reason, level)
        self.touch_all()

    def _set_end(self, code: int, reason: str, level: str, timeout: ExpiredTimeout | None = None) -> None:
        self.code = int(code)
        self.reason = reason
        self.end_timeout = timeout
        self.level = level
        text = f"ending the job with code {self.code}: {reason}"
        first_line = reason.partition("\n")[0]
        self.log(EndingEvent(text, level=level, brief="", timeout=timeout, code=self.code, reason=first_line))

    def excluded_with(self, record: SlotRecord) -> list[SlotRecord]:
        """Return the slots that are excluded together with `record` under `granularity`, including `record`."""
        agents = self.roster.on_node(record.node)
        by_node = self.settings.granularity == "node"
        return [r for agent in agents for r in agent.slots.values() if r is record or by_node]

    def doubt(self, reason: Reason, places: Iterable[Place], text: str, *, weight: int = 0) -> None:
        """Report a doubt about nodes or slots. The same evidence again keeps the time of its first report."""
        doubt = Doubt(reason, text, self.progress, weight)
        for place in places:
            known = self.nodes.of(reason).get(place)
            if known is None or (known.text, known.weight) != (text, weight):
                self.nodes.note(place, doubt)

    def exclude(self, slots: Iterable[SlotRecord], why: str, reason: Reason = Reason.KEEPS_FAILING) -> None:
        """Keep the slots from all later rounds, and log why."""
        slots = list(slots)
        self.doubt(reason, slots, why)
        self.log(SuspectEvent(f"{why}: excluding {wording.listing(record.slot for record in slots)}", level="error"))

    def drain(self, record: SlotRecord, why: str) -> None:
        """Keep the slot from later rounds, and end its process when the next one starts."""
        self.roster.dismiss(record, why)
        self.doubt(Reason.DRAINED, [record], why)
        self.touch(record.agent)

    def take_back(self, reason: Reason, record: SlotRecord) -> None:
        """Undo the doubt for which a slot was to leave, and the drain that goes with DRAINED."""
        self.nodes.clear(reason, [record])
        self.nodes.leaving.pop(record, None)
        if reason is Reason.DRAINED:
            self.roster.dismiss(record, "")

    def acquit(self, node: str, why: str) -> None:
        """Log that a doubt about the node is refuted. That also takes back an announcement to avoid it."""
        self.nodes.announced = [other for other in self.nodes.announced if other != node]
        self.log(NodeClearedEvent(f"node {node} is no longer suspect: {why}", level="warning", node=node))

    def answer(self, answer: Answer) -> None:
        """Reply to an operator's request, and remember the reply for when the request is resent."""
        self.operator.answers[answer.name] = answer
        self.commands.append(answer)

    def conclude(self, pending: PendingRequest, error: str = "", *, text: str = "") -> bool:
        """Log and send the outcome of an operator's request, which is either `error` or `text`. Returns True."""
        operator = self.operator
        request = pending.request
        operator.pending.remove(pending)
        self.disarm(Timer.OPERATOR)  # `operator_requests.advance` sets it again, but runs only while a request is left
        if operator.search is not None and operator.search[0] == pending.scan:
            operator.search = None
            self.touch_all()
        if pending.spares_base:
            self.touch_all()
        if error:
            line = f"{pending.title} failed: {error}"
            level = "warning"
        else:
            line = f"{pending.title}: {text}"
            level = "info"
        if pending.is_automatic:
            self.log(NodeHealthEvent(line, level=level))
            return True
        self.log(OperatorEvent(line, level=level, command=request.action.value, user=request.who))
        self.answer(Answer(request.name, error, text=text))
        return True

    def recommended(self, words: str) -> str:
        """Return the command `perdure WORDS` for this job in backticks. It works in any working directory."""
        option = f" --run-dir {self.quoted_run_dir}" if self.quoted_run_dir else ""
        return f"`perdure {words}{option}`"

    def log(self, event: LogEvent) -> None:
        """Write a log line for the current round."""
        self.commands.append(Log.of(event, self.round.index if self.round.assignments else None))

    def touch(self, agent: AgentRecord) -> None:
        """Mark the agent's desired state to be recomputed, and sent if it has changed."""
        self.touched[agent.name] = agent

    def touch_all(self) -> None:
        self.touched.update(self.roster.agents)

    # ---- timers -----------------------------------------------------------------------------------------------

    def arm(self, timer: Timer, seconds: float) -> None:
        """Set a timer. While agents are reconnecting, it is postponed until their deadline or `resume_timers`."""
        at = self.timers[timer] = max(self.now + seconds, self.timers.get(Timer.ATTACH, self.now))
        if self.awaits_reconnection:
            self.postponed[timer] = (at, seconds)

    def disarm(self, *timers: Timer) -> None:
        """Remove those of `timers` that are set."""
        for timer in timers:
            self.timers.pop(timer, None)

    def has_waited(self, timer: Timer, seconds: float) -> bool:
        """Set `timer` unless it is running, and return whether it has fired; see `is_due`."""
        if timer not in self.timers:
            self.arm(timer, seconds)
        return self.is_due(timer)

    def is_pause(self, timer: Timer) -> bool:
        """Whether `timer` only delays a copy. It gives up on no agent, so it runs on while they reconnect."""
        return timer is Timer.COPIES or (timer is Timer.COPY and not self.copy.is_active)

    def suspend_timers(self, until: float, *, least_s: float) -> None:
        """Wait for agents to reconnect `until` that time. Each timer keeps its time left, at least `least_s`."""
        for timer, at in self.timers.items():
            if timer in (Timer.ATTACH, Timer.LOSSES) or self.is_pause(timer):
                continue
            postponed_to, seconds = self.postponed.get(timer, (None, 0.0))
            if postponed_to != at:
                seconds = max(at - self.now, least_s)
            self.timers[timer] = until + seconds
            self.postponed[timer] = (until + seconds, seconds)
        self.timers[Timer.ATTACH] = until

    def resume_timers(self) -> None:
        """End the wait for reconnecting agents. Each postponed timer then runs for at most its own duration."""
        self.disarm(Timer.ATTACH)
        for timer, (at, seconds) in self.postponed.items():
            # Leave a timer alone that has been removed or set otherwise since it was postponed.
            if self.timers.get(timer) == at:
                self.timers[timer] = min(at, self.now + seconds)
        self.postponed.clear()

    def is_pending(self, timer: Timer) -> bool:
        """Whether `timer` is set and has not fired. Like `is_due`, this removes a fired timer."""
        return timer in self.timers and not self.is_due(timer)

    def is_due(self, timer: Timer) -> bool:
        """Whether `timer` has fired. A fired timer is removed, so that `deadline` never returns a past time twice."""
        at = self.timers.get(timer)
        if at is None or self.now < at:
            return False
        del self.timers[timer]
        return True
