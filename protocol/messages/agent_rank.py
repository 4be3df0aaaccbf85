"""Messages between an agent and the runtime in one of its ranks.

They travel over a private SOCK_SEQPACKET socket pair that the rank inherits. Each packet is one message, delivery is
ordered and reliable, and each side sees at once when the other exits.
"""

import msgspec

from ..checkpoints import HeldShards, NoRoomForTier, Resume, SaveId, SaveReports
from ..control.chaos import PlannedFault, StepFaultReport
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
from ..faults import Fault
from ..names import NO_ROUND
from ..optional.parts import OptionalPart, PartFailure
from ..reports.checked_step import CheckedStep
from ..reports.debugger import Debugging
from ..reports.first_vote import FirstVote
from ..reports.model_hash import HashedParameters, ModelHash, RequestParameterHashes
from ..reports.observation import ResumeEvidence
from ..reports.position import BatchCount, Operation
from ..reports.rescue import AskRescuable, CanRescue, Rescuable, RescueOffer, RescueOrder
from ..reports.restore import RestoreReport
from ..reports.resume_check import ResumeCheck
from ..reports.reuse import Reuse
from ..reports.risk import RiskReport
from ..reports.spares import SpareMode
from ..reports.stacks import DumpedStacks, DumpStacks
from ..reports.standby import StandbyCost, StandbyHistory
from ..settings import Settings
from ..skips import Skip, SkipOptions, SkipRange
from .log_line import LogLine

RANK_MESSAGE_LIMIT = 131_072
"""Maximum bytes of a packet."""

# ---- rank -> agent --------------------------------------------------------------------------------------------


class Ready(msgspec.Struct, frozen=True, tag="ready", omit_defaults=True):
    """The process is idle at the restart barrier.

    round: The last round that it entered.
    port: A port that it holds open for the next round's store.
    fault: The failure that ended its part in `round`; None if it was only interrupted, or never ran.
    where: The main thread's `file:line` when the interrupt arrived.
    in_collective: Whether the main thread was in a collective at that time.
    swallowed: Each `file:line` that caught the interrupt and continued.
    timings: Seconds spent in abort, unwind, finalize and the health check.
    has_own_group: The script has created its process group outside of the function. `port` is that of its store.
    has_read_rank: The script's own code has read RANK outside of the function.
    """

    round: int = NO_ROUND
    port: int = 0
    fault: Fault | None = None
    where: str = ""
    in_collective: bool = False
    swallowed: tuple[str, ...] = ()
    timings: dict[str, float] = {}
    reuse: Reuse = Reuse.REUSABLE
    has_own_group: bool = False
    spare_mode: SpareMode = SpareMode.RETURNS_NONE
    has_read_rank: bool = False


class Entered(msgspec.Struct, frozen=True, tag="entered"):
    """The rank has entered the training function for `round`."""

    round: int


class Raised(msgspec.Struct, frozen=True, tag="raised"):
    """The training function raised. Sent before cleanup, so that peers are interrupted at once; `Ready` follows."""

    fault: Fault


class Returned(msgspec.Struct, frozen=True, tag="returned"):
    """The training function of `round` returned.

    left: The rank returned because it was asked to stop at the agreed step, not because training is complete.
    exit_code: The code of the SystemExit that the function raised; None if it returned normally.
    exit_step: The step after which `exit_interval` has asked the trainer to stop, or 0. With `left`, the step after
        which the trainer has left by itself, in order to be launched again.
    """

    round: int
    left: bool = False
    exit_code: int | None = None
    exit_step: int = 0


class Passed(msgspec.Struct, frozen=True, tag="passed"):
    """The last step that a rank has passed, in reply to HoldSteps when the job is stopping.

    step: The last step for which `should_stop` returned False in `round`, or else that of `resumed_after`, or -1.
    repeats: How many more times `should_stop` was called with that step.
    own_handler: The trainer has installed its own handler for the stop signal.
    called_off: The number of `TrainOn` messages that the rank has received in `round`.
    unwritable, uncompilable: Why a checkpoint, or a new process, would fail. Only a tentative stop checks these.
    ignores_stop: The trainer has not called `should_stop` in `round`. Only a tentative stop checks this.
    """

    round: int
    step: int
    repeats: int = 0
    own_handler: bool = False
    called_off: int = 0
    unwritable: str = ""
    uncompilable: str = ""
    ignores_stop: bool = False


class AwaitsSave(msgspec.Struct, frozen=True, tag="awaits_save"):
    """The rank waits, with its training state, for the outcome of the checkpoint of `step`.

    again: The rank waits in a repeated `save` for a `SaveReply`. Otherwise it waits in `should_stop`, until its
        tentative stop is confirmed or called off. For a final stop of step 0, the rank sends this before it saves,
        and does not wait.
    """

    round: int
    step: int
    again: bool = False


class Parked(msgspec.Struct, frozen=True, tag="parked"):
    """The rank waits in repeated call number `repeat` of `should_stop`, ready to stop at its finished step."""

    round: int
    repeat: int


class Located(msgspec.Struct, frozen=True, tag="located"):
    """The reply to Locate: the rank's pending and last entered torch.distributed operations (see `Position`).

    stacks: The stacks of an unmodified script's threads. The runtime dumps its stacks to a file instead.
    """

    question: int
    begun: tuple[Operation, ...]
    entered: tuple[tuple[str, int], ...]
    stacks: str = ""
    batches: BatchCount | None = None
    part: OptionalPart | None = None
    is_in_background: bool = False


class Unwinding(msgspec.Struct, frozen=True, tag="unwinding"):
    """An unmodified script is cleaning up after `fault`, which it may still handle. None means that it has."""

    fault: Fault | None


class ScriptSecrets(msgspec.Struct, frozen=True, tag="script_secrets"):
    """The values of a failing process's secret variables. Its script may have set some, which its stderr may quote."""

    values: tuple[str, ...]


class Leaving(msgspec.Struct, frozen=True, tag="leaving"):
    """The process is about to exit voluntarily. `fault` gives the reason, if it left the training function."""

    code: int
    fault: Fault | None = None


class Recovering(msgspec.Struct, frozen=True, tag="recovering", omit_defaults=True):
    """The current step of an in-process recovery. The agent replaces a process whose step is overdue.

    step: A description for the log; empty once no step is in progress.
    elapsed_s: The time spent in the step so far.
    failed: The step failed as described in `step`, and the process must be replaced at once.
    """

    step: str
    elapsed_s: float = 0.0
    failed: bool = False


class Exiting(msgspec.Struct, frozen=True, tag="exiting"):
    """A rank's Python interpreter has begun to exit, with exit code `code` as far as it is known."""

    code: int


class StillRunning(msgspec.Struct, frozen=True, tag="lingers"):
    """The process is still alive outside perdure's functions. `where` describes what its main thread is doing.

    is_in_user_code: `where` names a line of the user's code, or a thread that the exit waits for.
    """

    where: str
    is_in_user_code: bool = False


class Signalled(msgspec.Struct, frozen=True, tag="signalled"):
    """The process received the signal that asks the whole job to stop."""

    number: int


class UsesGpu(msgspec.Struct, frozen=True, tag="uses_gpu"):
    """The process has a CUDA context on this GPU. `uuid` is in NVML's notation."""

    uuid: str


class Importing(msgspec.Struct, frozen=True, tag="importing"):
    """The script has begun to import the library `module`.

    module: Empty in the last message, which has the environment at the end of the recording.
    changes: Environment variables that were set, or deleted (None), since the previous message.
    paths: The entries that the script put in `sys.path` ahead of the libraries.
    cut: The reason why the recording ends early, in the last message.
    on_other_gpu: Whether the current CUDA device is not the first one.
    has_set_up_cuda: Whether CUDA is initialized already, or the script has installed an allocator of its own.
    """

    module: str
    changes: tuple[tuple[bytes, bytes | None], ...] = ()
    paths: tuple[str, ...] = ()
    cut: str = ""
    on_other_gpu: bool = False
    has_set_up_cuda: bool = False


# ---- agent -> rank --------------------------------------------------------------------------------------------


class Enter(msgspec.Struct, frozen=True, tag="enter", omit_defaults=True):
    """A rank assignment: set the environment and call the training function.

    rank: RESERVE for a hot spare, which stays idle.
    attempt_id, function: Recorded in the checkpoints of this round.
    resume: The checkpoint to resume from.
    settings: The controller's settings, so that all ranks of a round use the same ones whenever they were started.
    doubted: Previously rejected steps, for which the rank also reports accepted results.
    chaos: Faults that the rank injects into its own steps.
    node, keys: The rank's node name and the path of keys.json, both for checkpointing.
    environ: Variables that a resilient function needs and that the process was not started with.
    group_rank, group_world_size: The index of the rank's node, and the number of nodes with ranks.
    overrides: Variables that replace the usual ones of the round, such as ROLE_NAME.
    store_secret: Signs perdure's values in the rendezvous store; empty if the job has no keys.
    is_elastic, first_round, first_attempt_id, interval_is_off: See `Directive`.
    """

    round: int
    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    master_addr: str
    master_port: int
    job: str
    attempt_id: int = 0
    resume: Resume | None = None
    settings: Settings = Settings()
    node: str = ""
    keys: str = ""
    function: int = 0
    doubted: tuple[int, ...] = ()
    chaos: tuple[PlannedFault, ...] = ()
    environ: dict[str, str] = {}
    group_rank: int = 0
    group_world_size: int = 1
    overrides: dict[str, str] = {}
    store_secret: str = ""
    longest_setup_s: float = 0.0
    """See `TrainingRecord`."""
    other_options: tuple[str, ...] = ()
    """See `Directive`."""
    compares_rates: bool = False
    """See `Directive`."""
    is_elastic: bool = False
    first_round: int = 0
    first_attempt_id: int = 0
    given: tuple[str, ...] = ()
    """The names of the settings that the user has given."""
    standby_history: StandbyHistory | None = None
    """What earlier rounds and attempts have learned for the interval of standby checkpoints."""
    interval_is_off: bool = False
    parts_off: tuple[OptionalPart, ...] = ()
    """The optional parts that were switched off before this round."""
    skips: tuple[Skip, ...] = ()
    skip_ranges: tuple[SkipRange, ...] = ()
    """The steps that Megatron skips."""
    rollback_base: int | None = None
    """See `RollbackOrder.base`."""

    @property
    def original_attempt_id(self) -> int:
        """The attempt's first ID. Checkpoints with a lower one are those of earlier jobs."""
        return self.first_attempt_id or self.attempt_id

    @property
    def is_last_round(self) -> bool:
        """Whether the job's settings allow no round after this one."""
        return self.settings.num_in_job_restarts == 0 or self.round + 1 == self.settings.max_iterations


class Interrupt(msgspec.Struct, frozen=True, tag="interrupt"):
    """`round` is over: abort communicators, leave the training function and go to the restart barrier."""

    round: int
    cause: str


class HoldSteps(msgspec.Struct, frozen=True, tag="hold"):
    """The job is stopping: do not pass another step of `round`, and report the last one passed.

    planned: Another round follows. Otherwise a trainer with its own signal handler gets the stop signal.
    tentative, needed_bytes: See `Directive`.
    """

    round: int
    planned: bool = False
    tentative: bool = False
    needed_bytes: int = 0


class StopAt(msgspec.Struct, frozen=True, tag="stop_at"):
    """All ranks leave the training function of `round` after `step`. See `Directive.stop_repeats` for `repeats`."""

    round: int
    step: int
    repeats: int = 0
    tentative: bool = False
    """See `Directive.tentative`."""
    own_handlers: bool = False
    """See `Directive.own_handlers`."""


class TrainOn(msgspec.Struct, frozen=True, tag="train_on"):
    """The tentative stop is called off: forget `HoldSteps` and `StopAt`. See `Directive.called_off`."""

    round: int
    called_off: int


class SaveReply(msgspec.Struct, frozen=True, tag="save_reply"):
    """The reply to a repeated `save` of `step`: whether all ranks write that checkpoint again."""

    round: int
    step: int
    again: bool


class Locate(msgspec.Struct, frozen=True, tag="locate"):
    """A rank hangs: dump the stacks of all threads, and report the pending operations. The reply repeats `question`."""

    question: int


class CancelSaves(msgspec.Struct, frozen=True, tag="drop"):
    """Cancel the unwritten shards of these checkpoints, which cannot complete because another rank skipped them."""

    saves: tuple[SaveId, ...]


class LocalTierCondition(msgspec.Struct, frozen=True, tag="spill"):
    """How the ranks of `round` adapt to a local tier that fails, or whose replication is slow.

    steps: Write the local checkpoints of these steps to the durable tier too.
    is_local_failing: The local tier has failed, and has completed no checkpoint since.
    replication_s: The time that an automatic interval leaves for replicating a checkpoint after it is written.
    is_local_off: The rest of the round does without its optional local tier.
    room_after: If that tier is tight, the step of the round's latest checkpoint, or 0 before the first, once there is
        room for the next one, and -1 until then. None if it is not tight. Only rank 0 learns of every change.
    """

    round: int
    steps: tuple[int, ...]
    is_local_failing: bool = False
    replication_s: float = 0.0
    is_local_off: bool = False
    room_after: int | None = None


NO_SPILLS = LocalTierCondition(-1, ())


class InjectInRank(msgspec.Struct, frozen=True, tag="break_down"):
    """Inject a planned fault in the main thread, immediately or at the fault's step."""

    fault: PlannedFault


class Finish(msgspec.Struct, frozen=True, tag="finish"):
    """The agent notifies a rank or hot spare that the job is over.

    A process whose function returned, and a hot spare if `code` is 0, return from the decorated call. Other processes
    exit with `code`. With `exits`, all ranks have called `sys.exit`, so hot spares exit too.

    world: the numbers of ranks and of nodes in the last round of the function that is complete.
    spare_rank: the RANK beyond the world that a hot spare takes, because its present one belongs to another process.
    dismisses: a process at the restart barrier must not run the rest of its script, if it has `SpareMode.WAITS`.
    """

    code: int
    reason: str
    exits: bool = False
    world: tuple[int, int] | None = None
    spare_rank: int | None = None
    dismisses: bool = False


FromRank = (
    Ready
    | Entered
    | Raised
    | Returned
    | Passed
    | Parked
    | AwaitsSave
    | StepAnswer
    | UsesGpu
    | CheckedStep
    | ModelHash
    | HashedParameters
    | Located
    | DumpedStacks
    | Leaving
    | Recovering
    | Debugging
    | Exiting
    | StillRunning
    | SaveReports
    | HeldShards
    | LogLine
    | Importing
    | Signalled
    | StepFaultReport
    | LossReport
    | ScriptSettings
    | RestartRequest
    | FrameworkCheckpoint
    | FrameworkSave
    | SkipOptions
    | OwnCheckpointsDeclared
    | CommandLimits
    | PlannedSteps
    | PartFailure
    | FirstVote
    | RiskReport
    | StandbyCost
    | NoRoomForTier
    | TrainingPhase
    | TeardownBegun
    | WarmUpProgress
    | WarmUpDeclined
    | CalculatedTimeouts
    | InexactResumes
    | CanRescue
    | Rescuable
    | RescueOffer
    | Unwinding
    | ScriptSecrets
    | RestoreReport
    | ResumeEvidence
    | ResumeCheck
)
ToRank = (
    Enter
    | Interrupt
    | HoldSteps
    | StopAt
    | TrainOn
    | SaveReply
    | RankOrders
    | Locate
    | DumpStacks
    | RequestParameterHashes
    | CancelSaves
    | LocalTierCondition
    | InjectInRank
    | AskRescuable
    | RescueOrder
    | Finish
)
