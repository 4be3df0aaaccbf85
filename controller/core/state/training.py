"""The controller's knowledge of the training that the job belongs to; see `saves/ownership/training.py`."""

import msgspec
from msgspec.structs import replace

from ....protocol.arguments import Arguments
from ....protocol.checkpoints import SaveId, SaveReport
from ....protocol.divergence import Divergence, LossReport
from ....protocol.remarks import Remarks
from ....protocol.skips import Skip, SkipRange
from ....protocol.training import Leftover, Rollback, TrainingRecord, TrainingScan
from .roster import AgentRecord
from .saves import CheckpointRecord, Suspicions

REPEATING_KEPT = 32


class CommittedStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """The newest step that a job has committed; see `agents/missing_save.py`.

    home: `JobState.save_directory` in the job's first function.
    commands: The `Launch.digest` of each command that has run the job.
    others: Further directories from which the job may resume.
    is_frameworks: The framework has written it.
    """

    step: int
    home: str
    commands: tuple[str, ...] = ()
    others: tuple[str, ...] = ()
    is_frameworks: bool = False


class Losses(msgspec.Struct):
    """What the ranks have reported about losses that are not finite; see `saves/trust/divergence.py`."""

    by_function: dict[int, Divergence | None] = {}
    """None if the loss is finite. For a function without a report, the training's record applies."""
    round: int = -1
    by_rank: dict[int, LossReport] = {}
    """The ranks of `round` whose latest loss is not finite."""
    has_warned: bool = False
    finite_step: int = -1
    """The latest step of `round` whose loss was reported as finite."""
    postponed: tuple[SaveId, SaveId] | None = None
    """A durable checkpoint whose deletion waits for a loss, and the newer checkpoint that this loss must follow."""


class FrameworkRollback(msgspec.Struct):
    """From `round` on, the job has gone back to the checkpoint of `step` that the framework has written itself.

    former_step: That of the framework's newest checkpoint until then, or -1.
    is_recorded: The framework's directory has the rollback, so the framework follows it by itself.
    replaces: An earlier rollback that the directory does not have yet, for the case that this one is undone.
    """

    step: int
    round: int
    former_step: int
    is_recorded: bool = False
    replaces: "FrameworkRollback | None" = None


class TrainingState(msgspec.Struct):
    """The job's training, and the evidence from which it is identified before the first round."""

    record: TrainingRecord | None = None
    """None until the training is identified."""
    arguments: Arguments = ()
    """The script's arguments on the job's first node."""
    home: str | None = None
    """The home by which it was identified, as configured."""
    rollbacks: tuple[Rollback, ...] = ()
    """The rollbacks that apply to this attempt, including its own from the first round on."""
    before_rollback: tuple[Rollback | None, tuple[Rollback, ...], Suspicions] | None = None
    """The record's `pending`, `rollbacks` and `Saves.suspicions`, before the latest `perdure rollback`."""
    framework_rollback: FrameworkRollback | None = None
    """The attempt's latest rollback, if it has gone back to one of the framework's own checkpoints."""
    is_rollback_done: bool = False
    """Whether an earlier job has carried out the rollback that `ckpt_step` asks for."""
    first_attempt_id: int = 0
    """The ID with which the attempt began, if `perdure rollback` has changed it."""
    first_round: int = 0
    """The first round with the current attempt ID."""
    stored_attempt_id: int = 0
    """The attempt ID of the latest rollback that the home shows, according to a checkpoint daemon."""
    scans: dict[str | None, TrainingScan] = {}
    """The latest scan of each home. A script may change the home after the first scan."""
    on_nodes: set[TrainingRecord] = set()
    """The records in the nodes' local directories, until the training is identified."""
    held: dict[AgentRecord, list[SaveReport]] = {}
    """The local shards that agents have found, until the training is identified."""
    uncommitted: set[SaveId] = set()
    """The checkpoints that agents have found in the home without a commit, until the training is identified."""
    orphans_on: set[str] = set()
    """The nodes with local checkpoints of a training that the home no longer holds, perhaps for lack of a mount."""
    disowned_on: set[str] = set()
    """The nodes with local checkpoints of the record's `disowned` attempts."""
    committed: CommittedStep | None = None
    """That of the previous attempt, until the framework reports a checkpoint of its own."""
    first_directory: str | None = None
    """`JobState.save_directory` when the job has formed."""
    has_seen_checkpoint: bool = False
    has_logged_missing: bool = False
    leftovers: dict[str, tuple[Leftover, ...]] = {}
    """What each node has reported, until the job has formed."""
    losses: Losses = msgspec.field(default_factory=Losses)
    remarks: Remarks = {}
    """What the job's last line adds about the result; see `protocol/remarks.py`."""
    skips: tuple[Skip, ...] = ()
    """Those of `record`. Without a record, those of this attempt and the earlier ones."""
    longest_first_step_s: float = 0.0
    """The longest first step of this attempt's rounds."""

    def revise(self, record: TrainingRecord, **changes: object) -> None:
        """Make `record` with `changes` the next revision of the training's record."""
        self.record = replace(record, revision=record.revision + 1, **changes)

    def set_skips(self, skips: tuple[Skip, ...]) -> None:
        self.skips = skips
        if self.record is not None:
            self.revise(self.record, skips=skips)

    @property
    def unrecorded_rollback(self) -> FrameworkRollback | None:
        """`framework_rollback`, as long as the ranks must be told to follow it."""
        rollback = self.framework_rollback
        if rollback is None or rollback.is_recorded:
            return None
        return rollback

    def skip_ranges(self, function: int = 0) -> tuple[SkipRange, ...]:
        """Return the ranges that this attempt skips in a resilient function. Only the first can be rolled back."""
        return self.record.own_skip_ranges if self.record and function == 0 else ()

    @property
    def repeating(self) -> tuple[int, ...]:
        return self.record.repeating if self.record else ()

    def note_repeating(self, checkpoint: CheckpointRecord, attempt_id: int) -> None:
        """Record that the attempt has gone back behind `checkpoint` without abandoning it."""
        if self.record is not None and not checkpoint.ours and attempt_id not in self.repeating:
            self.revise(self.record, repeating=(*self.repeating, attempt_id)[-REPEATING_KEPT:])

    def abandons(self, checkpoint: CheckpointRecord) -> bool:
        """Whether a rollback has left the branch of `checkpoint`."""
        save = checkpoint.save
        return any(rollback.abandons(save.step, save.attempt_id, checkpoint.function) for rollback in self.rollbacks)
