"""Messages between the controller and its agents.

Both directions carry complete state, not deltas: a `SlotState` is everything known about a slot, and a `Directive` is
an agent's whole desired state. Messages are therefore idempotent, and the newest one makes up for any that were lost.

Sequencing, acknowledgement and resending are in `transport/delivery.py`. For fencing, every envelope carries `job` and
`incarnation`, and every state carries `round` and `generation`.
"""

from collections.abc import Iterable
from enum import Enum, IntEnum
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from ..arguments import Arguments
from ..checkpoints import (
    NO_ORDERS,
    CheckpointSighting,
    ControllerTerm,
    DaemonOrders,
    JobIdentity,
    NoRoomForTier,
    Resume,
    SaveId,
    SaveReport,
    SaveReports,
    UnusableDirectory,
    WriteTestResult,
)
from ..config.knobs import Value
from ..config.section_limits import LearnedLimits, SeenTime
from ..control.chaos import ChaosPlan, PlannedFault, StepFaultReport
from ..control.operator_request import OperatorRequest
from ..control.rank_orders import RankOrders, StepAnswer
from ..control.script_requests import (
    CalculatedTimeouts,
    CommandLimits,
    FrameworkCheckpoint,
    FrameworkSave,
    InexactResumes,
    OwnCheckpointsDeclared,
    PlannedSteps,
    RestartRequest,
    ScriptSettings,
    TeardownBegun,
    TrainingPhase,
    WarmUpDeclined,
    WarmUpProgress,
)
from ..divergence import LossReport
from ..faults import ExpiredTimeout, Fault
from ..host.process_id import ProcessId
from ..names import NO_ROUND, AgentName, Slot
from ..optional.parts import OptionalPart, PartFailure
from ..reports.checked_step import CheckedStep
from ..reports.debugger import DebuggerState
from ..reports.first_vote import FirstVote
from ..reports.kept_code import CodeOrders, CodeReport, Launch
from ..reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from ..reports.node_health import HealthUpdate, NodeHealth
from ..reports.observation import Observation, TrainingSpan
from ..reports.pair_test import PairOrder, PairReport
from ..reports.position import Position
from ..reports.probes import ProbeReport, ProbeRequest
from ..reports.rescue import RescueOffer, RescueOrder
from ..reports.restart_times import RanksStarted
from ..reports.restore import RestoreReport
from ..reports.resume_check import ResumeCheck
from ..reports.reuse import Reuse
from ..reports.risk import RiskReport
from ..reports.round_progress import FirstStepTime, LongPass, RanksStopped, RoundProgress
from ..reports.spares import SpareMode
from ..reports.stacks import AgentStacks, RequestStacks
from ..reports.standby import StandbyCost, StandbyHistory
from ..reports.step_times import StepTimes
from ..settings import Settings
from ..skips import Skip, SkipOptions, SkipRange
from ..training import TrainingScan
from .log_line import LogLine

PROTOCOL_VERSION = 11
"""Raised when an older peer would misread a message. It ignores an added field, which must come last."""


SAVES_REMEMBERED = 8
"""The number of most recent `save` calls per round that a rank's heartbeat page records."""


class SlotPhase(str, Enum):
    """The lifecycle phase of the process in a slot."""

    STARTING = "starting"
    """Spawned, but not yet at the restart barrier."""
    AT_BARRIER = "gate"
    """Idle at the restart barrier: a new process, a hot spare, or a rank that has cleaned up after `round`."""
    RUNNING = "running"
    """Inside the training function, in `round`."""
    RETURNED = "returned"
    """Returned from the training function of `round`, and waiting for the other ranks."""
    OUTSIDE = "outside"
    """Running the script's own code after a completed round. The process will exit or return to the barrier."""
    DYING = "dying"
    """Being torn down by the kernel. The process no longer runs, but its memory and devices are not yet free."""
    GONE = "gone"
    """The process is dead."""


class Activity(IntEnum):
    """What a rank is doing, as far as it affects the timeouts of other ranks. Stronger kinds of work come last."""

    NONE = 0
    WAITING = 1
    """The rank has used up half of its timeout, and waits for other ranks."""
    SETUP = 2
    """The rank works and has not pinged yet."""
    DECLARED = 3
    """The rank works in a pause or in a section."""


class ExitRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a process ended.

    code: The exit code, or the negated signal number.
    oom: The kernel's OOM killer killed the process.
    killed_by: The reason why perdure killed the process; empty if it did not.
    stderr: The last lines of its stderr.
    error: The error for which the process has ended itself with a signal, in one line; empty if none is known.
    peer_error: That error is a symptom of another rank's failure.
    timeout: The timeout that `killed_by` reports.
    """

    code: int
    oom: bool = False
    killed_by: str = ""
    stderr: str = ""
    error: str = ""
    peer_error: bool = False
    timeout: ExpiredTimeout | None = None


class SlotState(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Everything known about one slot, which is an agent's place for one process.

    generation: The number of the slot's current process, from 1.
    round: The last round that the process entered.
    port: A TCP port that the process holds open for the next round's store; valid at phase AT_BARRIER.
    step: The last step reached, or -1.
    fault: The process's first fault in `round`, kept until it enters another round.
    exit: Set at phase GONE.
    position: Where the rank was blocked when `round` hung, kept until it enters another round. None if it was not asked
        or did not reply.
    passed: The last step passed in `round` when HoldSteps arrived, or -1. None if it was not asked or did not reply.
    left: The rank returned from `round` because all ranks were asked to stop, not because training is complete.
    plain: The slot runs an unmodified script, for which the agent emulates the restart barrier. A process exists only
        while the slot has a rank, and each process gets a new generation.
    functions: The number of resilient functions that the process has completed.
    checked: The last step whose results were rejected, or had been rejected earlier.
    activity: WAITING at any time; long work only while `Directive.waiting` is set.
    change: A counter of state changes; the state with the higher value is newer.
    exit_code: At phase RETURNED, the code of the `sys.exit` that left the function, or the negated signal that ended an
        unmodified script during a stop; None otherwise.
    repeats, own_handler, called_off, unwritable, uncompilable, ignores_stop: See `Passed`; valid when `passed` is set.
    awaits_stop, awaits_repeat: The step of the last `AwaitsSave` of each kind in `round`, or -1.
    parked: See `Parked.repeat`; 0 if the rank has not waited in a repeated call in `round`.
    can_rescue: The trainer marks its updates in `round`; see `CanRescue`.
    rescue: What the rank can save after the fault that ended `round`, until it reaches the restart barrier.
    before_restore: See `Fault.before_restore`; valid with a fault or an exit.
    answer: The reply to the latest `StepQuestion`, until the rank enters another round.
    rescuable: The step of the rank's latest `Rescuable` in `round`; None if it has sent none.
    exit_step: At phase RETURNED, see `Returned`.
    reuse: As of the process's latest arrival at the restart barrier.
    resume_check: The rank's latest comparison of a repeated step in `round`.
    debugger: What the process has last reported about a debugger.
    has_own_group, spare_mode: See `Ready`.
    fixed_rank: The rank that the script has read from RANK, or RESERVE for a hot spare's; None if it has read none.
    """

    slot: Slot
    index: int
    generation: int
    phase: SlotPhase
    round: int = NO_ROUND
    port: int = 0
    step: int = -1
    pid: int = 0
    fault: Fault | None = None
    exit: ExitRecord | None = None
    functions: int = 0
    change: int = 0
    passed: int | None = None
    left: bool = False
    plain: bool = False
    position: Position | None = None
    checked: CheckedStep | None = None
    activity: Activity = Activity.NONE
    exit_code: int | None = None
    repeats: int = 0
    own_handler: bool = False
    parked: int = 0
    can_rescue: bool = False
    rescue: RescueOffer | None = None
    called_off: int = 0
    unwritable: str = ""
    uncompilable: str = ""
    awaits_stop: int = -1
    awaits_repeat: int = -1
    before_restore: bool = False
    answer: StepAnswer | None = None
    rescuable: int | None = None
    reuse: Reuse = Reuse.REUSABLE
    exit_step: int = 0
    resume_check: ResumeCheck | None = None
    debugger: DebuggerState = DebuggerState.NONE
    has_own_group: bool = False
    ignores_stop: bool = False
    spare_mode: SpareMode = SpareMode.RETURNS_NONE
    fixed_rank: int | None = None


# ---- agent -> controller --------------------------------------------------------------------------------------


class ExplicitSetting(msgspec.Struct, frozen=True, array_like=True):
    """A setting that was set explicitly for an agent. `source` is the file, variable or option that set it."""

    name: str
    value: str | int | float | bool | None
    source: str


class Hello(msgspec.Struct, frozen=True, tag="hello", omit_defaults=True):
    """An agent's first message on every connection to the controller, with the agent's identity and complete state.

    order: The agent's position in the initial rank order: SLURM_PROCID, else 0. Ties are broken by name.
    group: The node's topology group, such as a switch or a rack; empty if unknown.
    expected: The number of agents that the launcher started; 0 if unknown.
    address: The address at which peers reach this host.
    incarnation: The highest controller incarnation that this agent has accepted.
    pending: Unacknowledged slot states, oldest first. They precede `slots`.
    saves: Unacknowledged checkpoint reports, oldest first. They travel with the states, because a round may be planned
        as soon as the states arrive.
    given: The settings that were set for this agent. The controller's settings win, and it logs the differences.
    program: A readable name for the ranks' command, and a digest of the whole command.
    arguments: Those of the ranks' command, without their values.
    origin: The last `Welcome.origin`, from an agent that joins by address; otherwise 0.
    port: A port held for the first round's store. An agent with one starts no process until it has a world size.
    min_agents: The smallest number of agents with which `--nnodes` lets the job train; 0 without that option.
    has_node_rank: `order` is the value of `--node-rank`, which no other node should have.
    framework: The framework whose adapter the ranks' command attaches, or an empty string.
    is_framework_detected: The launcher has chosen that adapter, and the script may never use it.
    is_evictable: SIGTERM drains this node if `on_sigterm` is `auto`.
    has_nvml: The ranks can use NVIDIA GPUs.
    cpus, gpus: How many of each the agent's ranks may use together.
    addresses: Those of the host's network interfaces, by which NCCL's errors may name this node.
    can_probe: The agent answers `Directive.probe`.
    pair_backend: The backend with which the agent answers `Directive.pair_test`; empty if it does not.
    import_advice: What to add to the error of a failed import; empty if the ranks run in the active environment.
    """

    version: int
    agent: AgentName
    node: str
    host: str
    address: str
    order: int
    expected: int
    process: ProcessId
    incarnation: int
    slots: tuple[SlotState, ...]
    pending: tuple[SlotState, ...] = ()
    saves: tuple[SaveReport, ...] = ()
    group: str = ""
    given: tuple[ExplicitSetting, ...] = ()
    launch: Launch = Launch()
    program: str = ""
    port: int = 0
    min_agents: int = 0
    has_node_rank: bool = False
    framework: str = ""
    origin: float = 0.0
    arguments: Arguments = ()
    has_nvml: bool = False
    cpus: int = 0
    gpus: int = 0
    addresses: tuple[str, ...] = ()
    can_probe: bool = False
    import_advice: str = ""
    is_framework_detected: bool = False
    is_evictable: bool = False
    pair_backend: str = ""


class Report(msgspec.Struct, frozen=True, tag="report"):
    """An agent's report to the controller of its slots' changed states, in the order of the changes."""

    slots: tuple[SlotState, ...]


class RankBeat(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A copy of the progress of one rank in `round`.

    step: The last step that the rank pinged, or -1.
    saves: The last SAVES_REMEMBERED calls of `save`, oldest first, each as (saved step, last pinged step). None means
        the same as the previous rank in the heartbeat; see `abridged`.
    """

    index: int
    round: int
    step: int
    saves: tuple[tuple[int, int], ...] | None = ()


def abridged(beats: Iterable[RankBeat]) -> tuple[RankBeat, ...]:
    """In a heartbeat, replace a rank's `saves` by None if they equal the previous rank's. Halves the decoding cost."""
    return tuple(
        replace(beat, saves=None) if beat.saves and beat.saves == before.saves else beat
        for before, beat in pairwise((RankBeat(-1, NO_ROUND, -1), *beats))
    )


class Heartbeat(msgspec.Struct, frozen=True, tag="beat", omit_defaults=True):
    """Shows that the agent is alive, and carries the progress of its running ranks.

    quiet_s: The time since any of these ranks printed output.
    times: The time breakdown of the ranks that ping; empty if straggler detection is off.
    """

    ranks: tuple[RankBeat, ...] = ()
    quiet_s: float = 0.0
    times: tuple[StepTimes, ...] = ()


class StopRequest(msgspec.Struct, frozen=True, tag="stop"):
    """The agent was asked to end the job, by a signal or an operator.

    drains: The signal is an eviction, so the job should continue without this agent unless all agents get it.
    is_second: The agent has got a second signal, and exits at once.
    """

    code: int
    reason: str
    drains: bool = False
    is_second: bool = False


class InventoryPart(msgspec.Struct, frozen=True, tag="inventory"):
    """The list of checkpoints that this agent's checkpoint daemon has found.

    It covers the node's local tier and, if the daemon was chosen to scan them, the committed checkpoints. It is sent
    after every Welcome and after the daemon is replaced, in several parts if necessary.

    address: The address at which other daemons and restoring ranks can read this node's shards; may be empty.
    durable: The daemon also scanned the durable tier.
    last: This is the final part.
    training: The training records that the daemon has found. Every part has them.
    """

    address: str
    reports: tuple[SaveReport, ...]
    durable: bool = True
    last: bool = True
    training: TrainingScan | None = None


class Unwritable(msgspec.Struct, frozen=True, tag="unwritable"):
    """Checkpoint directories that this node cannot write, or that another job owns. Sent before the inventory."""

    directories: tuple[UnusableDirectory, ...]


class InjectionFailed(msgspec.Struct, frozen=True, tag="unharmed"):
    """Fault `number` of the chaos plan could not be injected."""

    number: int
    why: str


class SectionTimes(msgspec.Struct, frozen=True, tag="times"):
    """The durations of sections and other timed intervals on this agent's slowest rank, at `world_size` ranks.

    group_timeout_s: The shortest timeout of an NCCL process group on these ranks; 0 if there was none.
    """

    world_size: int
    seen: tuple[SeenTime, ...]
    group_timeout_s: float = 0.0


class Acknowledge(msgspec.Struct, frozen=True, tag="ack"):
    """An empty message that only carries its envelope's acknowledgement. Sent in both directions."""


# ---- controller -> agent --------------------------------------------------------------------------------------


class Phase(str, Enum):
    """The desired phase of an agent's processes."""

    HOLD = "hold"
    """Keep processes at the restart barrier. Any rank assignments are a preview of the first round."""
    RUN = "run"
    """Run `round` in the processes that have a rank assignment."""
    ABORT = "abort"
    """`round` is over: bring all its processes to the restart barrier."""
    RELEASE = "release"
    """`round` is complete: return the function's value to the script, and release hot spares from the barrier."""
    END = "end"
    """The job is over, with `code`."""


class SlotAssignment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A slot's rank assignment for a round. It is valid only for the process with this `generation`."""

    slot: Slot
    generation: int
    rank: int


class Kill(msgspec.Struct, frozen=True, array_like=True):
    """Kill one process. With `planned`, the process is healthy, so its stack need not be logged."""

    slot: Slot
    generation: int
    why: str
    planned: bool = False
    timeout: ExpiredTimeout | None = None


class Directive(msgspec.Struct, frozen=True, tag="directive", omit_defaults=True, gc=False):
    """The complete desired state of one agent. It replaces all earlier directives.

    assignments: This agent's rank assignments for `round`.
    local_world_size: The number of ranks on the node, including those of other agents.
    group_rank, group_world_size: The node's index among the nodes with ranks, and their number.
    kill: Processes to kill now.
    generations: The required generation of slots that need a new process. The agent spawns one if the slot's current
        process is older and dead.
    cause: One line that explains why the round or the job ends.
    completed: The number of resilient functions that the job has completed. A process that started later skips them.
    hold: All ranks are to stop together, so no rank may pass another step, and each reports its last one.
    ends: The hold is for ending the job, so no further stop request is needed.
    drained: The job continues without this agent, so a stop request to the agent does not stop the job.
    stop_step: The step after which all ranks leave the function; -1 until it is agreed.
    locate: `round` hangs, so its ranks must report their positions before it is aborted.
    show: Slots whose positions must include their stacks.
    attempt_id: Recorded in the checkpoints of `round`.
    resume: The checkpoint from which `round` resumes.
    daemon_orders: The orders for the agent's checkpoint daemon.
    cancelled: Checkpoints of `round` that can no longer complete. Ranks drop their unwritten shards.
    spills: Steps whose local checkpoints also go to the durable tier, because the local tier is full.
    is_local_failing, is_local_off, room_after, replication_s: See `LocalTierCondition`.
    carried: Checkpoints whose writes continue beyond their round, also in the writer processes of dead ranks.
    awaits_copy: With END, the agent stops its ranks but stays, because the checkpoint daemons still have work.
    watched_step: Send a heartbeat as soon as a rank reaches this step of `round`; -1 for none.
    restarts_processes: The processes of `round` will be replaced, so a slow abort is not worth waiting for.
    doubted: Previously rejected steps, for which ranks also report accepted results.
    chaos: Faults that the ranks of `round` inject into their own steps.
    limits: Section and heartbeat timeouts that earlier runs have learned.
    waiting: A rank of `round` has waited long for other ranks, so agents must report long work.
    work: The strongest kind of long work that a rank of `round` has reported.
    stop_repeats: Ranks pass this many repeated calls of `should_stop(stop_step - 1)`, and wait in the next one.
    exits: All ranks left the latest completed function by `sys.exit`, so hot spares exit too.
    plain: The script turned out to call no resilient function (True), or to call one (False); None if as assumed.
    """

    round: int
    phase: Phase
    assignments: tuple[SlotAssignment, ...] = ()
    world_size: int = 0
    local_world_size: int = 0
    group_rank: int = 0
    group_world_size: int = 0
    master_addr: str = ""
    master_port: int = 0
    kill: tuple[Kill, ...] = ()
    generations: dict[Slot, int] = {}
    cause: str = ""
    code: int = 0
    completed: int = 0
    hold: bool = False
    ends: bool = False
    drained: bool = False
    restarts_processes: bool = False
    stop_step: int = -1
    locate: bool = False
    show: tuple[Slot, ...] = ()
    attempt_id: int = 0
    resume: Resume | None = None
    daemon_orders: DaemonOrders = NO_ORDERS
    cancelled: tuple[SaveId, ...] = ()
    spills: tuple[int, ...] = ()
    is_local_failing: bool = False
    is_local_off: bool = False
    room_after: int | None = None
    replication_s: float = 0.0
    carried: tuple[SaveId, ...] = ()
    awaits_copy: bool = False
    limits: LearnedLimits | None = None
    watched_step: int = -1
    doubted: tuple[int, ...] = ()
    chaos: tuple[PlannedFault, ...] = ()
    waiting: bool = False
    work: Activity = Activity.NONE
    stop_repeats: int = 0
    exits: bool = False
    plain: bool | None = None
    given: tuple[str, ...] = ()
    """The names of the settings that the user has set, possibly to their default values."""
    from_script: dict[str, Value] = {}
    """The settings that the training script or an operator has changed. They replace those in `Welcome`."""
    tentative: bool = False
    """The hold may be called off, so a rank that has saved the stop step waits before it leaves the function."""
    needed_bytes: int = 0
    """The expected size of the checkpoint of a tentative stop; 0 if unknown."""
    called_off: int = 0
    """How many holds of `round` have been called off."""
    orders: RankOrders | None = None
    """What operators have asked of the ranks; None if they have asked for nothing."""
    first_round: int = 0
    """The first round that has `attempt_id`. Only `perdure rollback` changes the attempt ID within an attempt."""
    first_attempt_id: int = 0
    """The ID with which the attempt began, or 0 if that is `attempt_id`."""
    save_reply: tuple[int, bool] | None = None
    """The step and the answer of the latest `SaveReply` of `round`."""
    rescue: RescueOrder | None = None
    """The answer to the ranks' offers to save the last finished step of `round`, once it is decided."""
    own_handlers: bool = False
    """Some rank's own signal handler gets the stop signal. Valid with `stop_step`."""
    standby_history: StandbyHistory | None = None
    """What earlier rounds and attempts have learned for the interval of standby checkpoints."""
    is_debugged: bool = False
    """A process of the job is in a debugger, so no timeout runs."""
    interval_is_off: bool = False
    """The user has set the checkpoint interval of the tier that stores the work to `off`."""
    parts_off: tuple[OptionalPart, ...] = ()
    """The optional parts that were switched off before this round."""
    longest_setup_s: float = 0.0
    """See `TrainingRecord`."""
    other_options: tuple[str, ...] = ()
    """The script's options whose values differ from those with which the checkpoints were saved."""
    compares_rates: bool = False
    """Whether a learning rate that differs from that of the saving job counts as one of `other_options`."""
    first_step_s: float = 0.0
    """If not 0, the round's first step has ended in a deadlock before, and gets this time on top of `soft_timeout`."""
    is_elastic: bool = False
    """The user has asked for a world that may be smaller than the full one."""
    inquiry: int = 0
    """The number of the latest request for the positions of a stalled unmodified script in `round`; 0 for none."""
    logs_stacks: tuple[Slot, ...] = ()
    """The slots whose stacks from that inquiry go to the log."""
    spans: tuple[TrainingSpan, ...] = ()
    """When an unmodified script trained in earlier rounds."""
    may_overwrite: bool = False
    """The ranks of `round` may overwrite the checkpoints from those times."""
    held: SaveId | None = None
    """The checkpoint whose staging buffers stay after their write, because ranks of `round` have yet to restore it."""
    has_lacked_memory: bool = False
    """A rank has run out of host memory, so no staging buffer stays after its write."""
    asks_rescuable: bool = False
    """The ranks of `round` must report which step they could save; see `AskRescuable`."""
    first_world: tuple[int, int] | None = None
    """The numbers of ranks and of nodes with which the job's first processes were started."""
    last_worlds: tuple[tuple[int, int, int], ...] = ()
    """See `ScriptState.last_worlds`."""
    megatron_save: str = ""
    """The job's value of `MEGATRON_SAVE`; empty if the script has sent none."""
    has_failed: bool = False
    """A fault has ended `round`, so each node must check its health."""
    has_own_group: bool = False
    """The script creates its own process group, so new processes start only with their round."""
    start_ranks: dict[Slot, int] = {}
    """The RANK with which to start the processes of these slots, which get it in the next round."""
    skips: tuple[Skip, ...] = ()
    """The steps that Megatron skips in `round`."""
    probe: int = 0
    """The number of the latest inquiry, for which each agent probes the job's directories; 0 for none."""
    probed: int = 0
    """The number of the latest inquiry that is concluded."""
    is_stalled: bool = False
    """The job waits for a file system that stalls on most nodes, so no timeout runs."""
    code_orders: CodeOrders = CodeOrders()
    pair_test: PairOrder | None = None
    """The agent's part in the test of the nodes in pairs, between two rounds."""
    skip_ranges: tuple[SkipRange, ...] = ()
    """The ranges of steps that Megatron skips in `round`."""
    unmodified_rounds: int = 0
    """How many rounds an unmodified script has run before it has called Megatron's `pretrain()`; 0 if none has."""

    @property
    def is_attached_late(self) -> bool:
        return self.unmodified_rounds > 0


class InjectFault(msgspec.Struct, frozen=True, tag="harm"):
    """Inject a planned fault immediately and once, only into the process with this `slot` and `generation`."""

    fault: PlannedFault
    slot: Slot
    generation: int


class Welcome(msgspec.Struct, frozen=True, tag="welcome"):
    """The controller accepts the agent. `settings` override the agent's own.

    job: The owner for which the agent's checkpoint daemon claims the directories; None without checkpoints.
    origin: Identifies the journal, and so the attempt: the Unix time at which its first controller started.
    controller: The controller's process, as in `endpoint.json`.
    term: Identifies this controller at the fence of the checkpoint directory.
    """

    incarnation: int
    settings: Settings
    job: JobIdentity | None = None
    origin: float = 0.0
    controller: ProcessId | None = None
    term: ControllerTerm | None = None


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """The controller rejects the agent, which must not retry. `reason` is shown to the user.

    is_new_attempt: The agent's state belongs to another journal. It may end its ranks and join as a new agent.
    """

    reason: str
    is_new_attempt: bool = False


class InProgress(msgspec.Struct, frozen=True, tag="in_progress"):
    """An operator's request is accepted. Its outcome follows as `Acknowledge`, `Done` or `Refused`."""


class Done(msgspec.Struct, frozen=True, tag="done"):
    """An operator's request was carried out. `text` is the outcome, for the operator."""

    text: str


class Unknown(msgspec.Struct, frozen=True, tag="unknown"):
    """The controller does not know this session, so the agent must start a new one with a Hello.

    This is sent when an agent that was declared lost for being silent reappears on the same connection.
    """


Notice = (
    SectionTimes
    | FirstStepTime
    | InjectionFailed
    | StepFaultReport
    | LossReport
    | CodeReport
    | FrameworkCheckpoint
    | FrameworkSave
    | SkipOptions
    | OwnCheckpointsDeclared
    | CommandLimits
    | PlannedSteps
    | PartFailure
    | FirstVote
    | RiskReport
    | RestoreReport
    | StandbyCost
    | NoRoomForTier
    | TrainingPhase
    | TeardownBegun
    | WarmUpProgress
    | WarmUpDeclined
    | CalculatedTimeouts
    | InexactResumes
    | NodeHealth
    | HealthUpdate
    | WriteTestResult
    | CheckpointSighting
    | Observation
    | ProbeRequest
    | ProbeReport
    | PairReport
)
"""The messages that are events of the controller's core as they are, because it need not know their sender."""

Delivered = Report | SaveReports | InventoryPart | Unwritable | StopRequest | ScriptSettings | RestartRequest | Notice
"""The messages that an agent resends until they are acknowledged."""
FromAgent = (
    Hello
    | Delivered
    | Heartbeat
    | Acknowledge
    | LogLine
    | RoundProgress
    | RanksStopped
    | LongPass
    | RanksStarted
    | ModelHash
    | HashedParameters
    | AgentStacks
    | ChaosPlan
    | OperatorRequest
)
"""ChaosPlan and OperatorRequest come from commands such as `perdure chaos` and `perdure drain`, which have the job's
keys and send no Hello."""
FromController = (
    Welcome
    | Directive
    | InjectFault
    | RequestParameterHashes
    | RequestStacks
    | Refused
    | InProgress
    | Done
    | Unknown
    | Acknowledge
)
