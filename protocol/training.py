"""The identity of a training, and its rollbacks.

A *training* is a series of jobs that continue each other's work. Each attempt of a job has an *attempt ID*, which is
part of the name and the metadata of every checkpoint that the attempt saves. The attempt ID consists of the attempt's
start time and the training's ID, so shards, copies and rescues carry the identity on every tier. After `perdure
rollback`, the attempt continues with a new ID, as if it were the next one. Stored files and messages have the attempt
ID under the key `epoch`.

The training's record is stored in its *home*, the directory of its durable checkpoints. Whatever is in the home belongs
to the training, because the user has put it there. A local checkpoint belongs to it only if the record lists its
attempt ID. The training's ID alone would not do: a backup of the home has the same ID, but none of the work that was
done afterwards.

Jobs without a home have no lasting name. They share the ID `LOCAL_ONLY`, and their record exists only on the nodes.

The elements of a Slurm job array may be a sweep, which must not share a training, or a *chain*, which must. An element
continues its sibling's training only if the array runs one element at a time, and that training is unfinished. With
other arguments, the sibling must not have failed, because the next element of a sweep follows a failed one too. A
killed sibling is continued with a warning, because a chain exists to survive that.
"""

import secrets

import msgspec
from msgspec.structs import replace

from .arguments import Arguments
from .divergence import Divergence
from .exactness import NO_EVIDENCE, Exactness, SuspectLosses
from .lost_work import Setback
from .reports.standby import StandbyHistory
from .settings import Settings
from .skips import Skip, SkipRange

VERSION = 2
"""The newest format of a stored record; see `TrainingRecord.version`."""
ID_BITS = 30
LOCAL_ONLY = 1
"""The ID of the training of all jobs that have only local checkpoints. Other IDs are random and greater."""
NO_ID = 0
"""The ID in the attempt IDs of earlier releases, which are plain Unix times."""
IDLE_S = 7 * 86_400.0
"""A training whose last job was killed or requeued counts as ended when its home has not changed for this long."""
NEVER_STORED = (0, 0)
"""The `TrainingRecord.home_age` on a node that has not yet succeeded in writing to the home."""
IN_TURN = "%1"
"""The end of `JobIdentity.element` in an array that runs one element at a time, as in `sbatch --array=1-9%1`."""
UNANSWERED = "%?"
"""The end of `JobIdentity.element` if Slurm has not answered whether the array does."""

ROLLBACKS_KEPT = 32

_HAS_ID = 1 << 62


def new_training_id() -> int:
    """Draw the ID of a training. The controller's core gets it from a checkpoint daemon."""
    return secrets.choice(range(LOCAL_ONLY + 1, 1 << ID_BITS))


def new_attempt_id(training_id: int, wall_s: int, after: int) -> int:
    """Return an attempt's ID. It is greater than the attempt ID `after`, even if the clock was set back."""
    return max(_HAS_ID >> ID_BITS | wall_s, (after >> ID_BITS) + 1) << ID_BITS | training_id


def training_id_of(attempt_id: int) -> int:
    return attempt_id % (1 << ID_BITS) if attempt_id >= _HAS_ID else NO_ID


def start_time_of(attempt_id: int) -> int:
    """Return the Unix time in an attempt's ID. In a job without a training record, the ID is only that time."""
    if training_id_of(attempt_id) == NO_ID:
        return attempt_id
    return (attempt_id >> ID_BITS) % (1 << 32)


def home_of(settings: Settings) -> str | None:
    """Return the directory that identifies the job's training, or None if the job has none or saves nothing."""
    return settings.save or (settings.trainer_save_dir if settings.non_persistent_local_ckpt_dir else None)


class Rollback(msgspec.Struct, frozen=True, omit_defaults=True):
    """The attempt `attempt_id` went back to the checkpoint of `step` that the attempt `base_attempt_id` had saved.

    launched_with: Only for `perdure rollback`: the job's `ckpt_step` and `rollback_id`, which count as carried out.
    is_frameworks: The framework has written that checkpoint. `base_attempt_id` is then the last attempt whose
        checkpoints in `save` precede it, or 0.
    skip_ranges: Only while it is pending: the training's ranges once it has taken effect. None if they stay the same.
    former_ranges: Those of the branch that it has left, for a return to that branch.
    is_without_job: `perdure rollback --save` has made it, so no job has run with `attempt_id`.
    """

    step: int
    base_attempt_id: int = msgspec.field(name="base_epoch")
    attempt_id: int = msgspec.field(name="epoch")
    rollback_id: int | None = None
    launched_with: tuple[int | None, int | None] | None = None
    is_frameworks: bool = False
    skip_ranges: tuple[SkipRange, ...] | None = None
    former_ranges: tuple[SkipRange, ...] | None = None
    is_without_job: bool = False

    def abandons(self, step: int, attempt_id: int, function: int = 0) -> bool:
        """Whether a checkpoint is on the branch that this rollback has left. The base is one of function 0."""
        return attempt_id < self.attempt_id and (
            step > self.step or (function == 0 and attempt_id > self.base_attempt_id)
        )


class FunctionHome(msgspec.Struct, frozen=True, omit_defaults=True):
    """Since the attempt `attempt_id`, a later resilient function saves to `directory`, relative to the home.

    continues: The function continues the steps of the previous one.
    """

    function: int
    directory: str
    attempt_id: int = msgspec.field(name="epoch")
    continues: bool = False


class TrainingRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a training's later jobs, and other trainings on its nodes, need to know about it. Stored as JSON.

    Attributes:
        directory: The real path of the home when the record was written; empty without a home.
        attempt_ids: The recent attempts and those with known local checkpoints, ending with the one that wrote the
            record.
        revision: Counts that attempt's changes to the record.
        rollbacks: The rollbacks that have taken effect, oldest first.
        pending: The attempt's rollback, until the attempt completes a checkpoint.
        is_step_used: Every job since the last of `rollbacks` has had the same `ckpt_step` and `rollback_id`.
        has_committed: The training has committed a durable checkpoint.
        has_ended: The attempt has ended, and has not asked to be requeued.
        ended_early: A failure or a stop has ended the attempt, so the training is unfinished.
        exactness: What the checks of all resumes so far have found.
        before_inexact: The `SaveId` that retention spares, because the latest inexact resume has followed it.
        suspect_losses: Those that prove no resume wrong.
        is_paused: The attempt has reported that it leaves unfinished work without having failed.
        element: The attempt's `JobIdentity.element`.
        launch: The digest of the attempt's arguments. Empty in the records of earlier releases.
        arguments: Those of the latest attempt that has saved a checkpoint. Empty if they are unknown.
        standbys: What the interval of standby checkpoints is derived from.
        heirs: The IDs of the latest attempts that have continued a killed sibling with other arguments.
        divergences: The resilient functions whose loss is no longer finite.
        longest_setup_s: The longest time from the start of a round to its training; 0 if all were short.
        longest_first_step_s: The longest first step of a round; 0 if none was measured.
        begun_function: The latest resilient function that has begun to train.
        has_voted: All ranks have come to a vote through the store for an update, so they do not update in turn.
        skips: The steps that the training skips, and those whose skip was withdrawn.
        skip_ranges: The steps that it skips for `perdure rollback --skip`, in ascending order.
        setback: The last finished step and the stated risk of an attempt that has ended early.
        function_homes: The `trainer_save_dir` of the resilient functions after the first.
        home_age: Only on a node that also stores the record in the home: the greatest `age` that it has stored there.
        disowned: The latest attempts that may have saved to another directory of the same path as the home.
        repeating: The latest attempts whose lower steps are no sign of a rollback. An earlier attempt's checkpoint was
            out of their reach, or they have quarantined it to try an older one.
        appended: What `perdure reload` had appended to `arguments`, as the log shows it.
        unmarked_until: The newest step in Megatron's directory, as long as that does not show the last of `rollbacks`.
    """

    id: int
    directory: str = ""
    attempt_ids: tuple[int, ...] = msgspec.field(default=(), name="epochs")
    revision: int = 0
    rollbacks: tuple[Rollback, ...] = ()
    pending: Rollback | None = None
    is_step_used: bool = False
    has_committed: bool = False
    has_ended: bool = False
    element: str = ""
    function_homes: tuple[FunctionHome, ...] = msgspec.field(default=(), name="stages")
    home_age: tuple[int, int] | None = None
    ended_early: bool = False
    exactness: Exactness = NO_EVIDENCE
    is_paused: bool = False
    launch: str = ""
    arguments: Arguments = ()
    standbys: StandbyHistory | None = None
    heirs: tuple[int, ...] = ()
    divergences: tuple[Divergence, ...] = ()
    longest_setup_s: float = 0.0
    setback: Setback | None = None
    has_voted: bool = False
    skips: tuple[Skip, ...] = ()
    disowned: tuple[int, ...] = ()
    longest_first_step_s: float = 0.0
    begun_function: int = 0
    before_inexact: tuple[int, int, int] | None = None
    suspect_losses: SuspectLosses | None = None
    repeating: tuple[int, ...] = ()
    skip_ranges: tuple[SkipRange, ...] = ()
    unmarked_until: int | None = None
    appended: str = ""

    @property
    def version(self) -> int:
        """The format in which to store the record. A reader of format 1 would train on the skipped ranges."""
        return VERSION if self.own_skip_ranges else 1

    @property
    def own_skip_ranges(self) -> tuple[SkipRange, ...]:
        """The ranges that the attempt itself skips, which follows its pending rollback."""
        if self.pending is not None and self.pending.skip_ranges is not None:
            return self.pending.skip_ranges
        return self.skip_ranges

    @property
    def age(self) -> tuple[int, int]:
        """A sort key; greater is newer."""
        return max(self.attempt_ids, default=0), self.revision

    @property
    def was_killed(self) -> bool:
        """Whether the attempt, which no longer runs, has not recorded how it ended."""
        return not (self.has_ended or self.ended_early or self.is_paused)

    def had_other_arguments(self, launch: str) -> bool:
        """Whether the attempt's arguments are known to differ from those with the digest `launch`."""
        return self.launch not in ("", launch)

    def replaces(self, stored: "TrainingRecord | None") -> bool:
        """Whether this record may overwrite `stored`. A daemon that was suspended may hold an outdated one."""
        return stored is None or self.age >= stored.age

    def owns(self, attempt_id: int) -> bool:
        """Whether the local checkpoints of `attempt_id` belong to this training."""
        return attempt_id in self.attempt_ids or self.id == training_id_of(attempt_id) == LOCAL_ONLY

    def sibling_of(self, element: str) -> str:
        """Return the ID of the other element of the array of `element` that wrote this record, or an empty string."""
        ours = element.removesuffix(IN_TURN).removesuffix(UNANSWERED)
        theirs = self.element.removesuffix(IN_TURN)
        if ours == theirs or ours.partition("_")[0] != theirs.partition("_")[0]:
            return ""
        return theirs

    def sibling_refusal(self, element: str, launch: str) -> str:
        """Return why `element` must not continue the training of its sibling, or an empty string if it may."""
        if not element.endswith(IN_TURN):
            return "the array is not known to run one element at a time (%1, according to scontrol)"
        if self.has_ended and not self.ended_early:
            return "that training has finished"
        if self.had_other_arguments(launch) and not (self.is_paused or self.was_killed):
            return "that element had other arguments, and has not stopped in order with steps left"
        return ""

    def abandons(self, step: int, attempt_id: int, function: int = 0) -> bool:
        """Whether a rollback that has taken effect has left the branch of a checkpoint."""
        return any(each.abandons(step, attempt_id, function) for each in self.rollbacks)

    def shared_step(self, step: int, attempt_id: int, function: int = 0) -> int | None:
        """Return the last step that an abandoned checkpoint's branch may share with the training, or else None."""
        bases = (each.step for each in self.rollbacks if each.abandons(step, attempt_id, function))
        return min((min(base, step - 1) for base in bases), default=None)

    def with_rollback_in_effect(self) -> "TrainingRecord":
        """Let the pending rollback take effect, if there is one. That undoes the rollbacks since its base was saved."""
        if (pending := self.pending) is None:
            return self
        earlier = (rollback for rollback in self.rollbacks if rollback.attempt_id <= pending.base_attempt_id)
        rollbacks = (*earlier, replace(pending, skip_ranges=None, former_ranges=self.skip_ranges))[-ROLLBACKS_KEPT:]
        return replace(self, rollbacks=rollbacks, pending=None, is_step_used=True, skip_ranges=self.own_skip_ranges)

    def ranges_of_abandoned(self, step: int, attempt_id: int | None) -> tuple[SkipRange, ...] | None:
        """Return the ranges of an abandoned checkpoint's branch, if they are known. Megatron's has no attempt ID."""
        if attempt_id is None:
            leaving = [each for each in reversed(self.rollbacks) if each.step < step]
        else:
            leaving = [each for each in self.rollbacks if each.abandons(step, attempt_id)]
        return leaving[0].former_ranges if leaving else None

    @property
    def served(self) -> tuple[int | None, int | None] | None:
        """The `ckpt_step` and `rollback_id` that the last rollback has carried out or superseded; None if outdated."""
        if not self.is_step_used or not self.rollbacks:
            return None
        last = self.rollbacks[-1]
        return last.launched_with or (last.step, last.rollback_id)


class Leftover(msgspec.Struct, frozen=True):
    """A private directory in a node's shared memory that no running job claims.

    home: The home of its training; empty if that is unknown.
    """

    directory: str
    nbytes: int
    home: str


class TrainingScan(msgspec.Struct, frozen=True, omit_defaults=True):
    """The training records that a checkpoint daemon has found.

    Attributes:
        new_id: A random ID, in case the controller starts a new training.
        home, directory: The home as it is configured, and its real path. None and empty if it was not scanned.
        stored: The record in the home.
        is_copy: The record names another directory, which still holds that training.
        is_emptied: The home had checkpoints, and now has none and no tracker file, as after `rm -r save/*`.
        lacks_tracker: The home has no record and no tracker file, so no job has committed its checkpoints there.
        on_node: The records in the node's local directory.
        problem: Why the job's own record cannot be read, with the fix.
        element: This job's `JobIdentity.element`.
        saved_here, saved_elsewhere: Attempt IDs of an earlier release whose run directories name this home, and
            another.
        has_framework_checkpoint: The home lists a framework's own checkpoint, which the ranks will load.
        framework_steps: The steps of the checkpoints that they will load.
        included_step: The step whose checkpoints the inventory lists however old they are.
        is_recreated: The home has checkpoints and the path that its record names, but another inode than it had.
        leftovers: Those of this user on the node, possibly including this training's own.
    """

    new_id: int
    home: str | None = None
    directory: str = ""
    stored: TrainingRecord | None = None
    is_copy: bool = False
    is_emptied: bool = False
    lacks_tracker: bool = False
    on_node: tuple[TrainingRecord, ...] = ()
    problem: str = ""
    element: str = ""
    saved_here: tuple[int, ...] = ()
    saved_elsewhere: tuple[int, ...] = ()
    has_framework_checkpoint: bool = False
    framework_steps: tuple[int, ...] = ()
    included_step: int | None = None
    is_recreated: bool = False
    leftovers: tuple[Leftover, ...] = ()


def may_evict(
    step: int,
    attempt_id: int,
    owner: TrainingRecord,
    durable_step: int,
    durable_attempt_id: int | None,
    *,
    idle_s: float = 0.0,
) -> bool:
    """Return whether another training may delete a local checkpoint: its owner has ended, and would lose no step.

    Args:
        step, attempt_id: The local checkpoint.
        owner: The current record in the home of the checkpoint's training.
        durable_step, durable_attempt_id: A usable checkpoint of the same resilient function in that home. The attempt
            ID is None if the trainer has saved it by itself.
        idle_s: The time since the home last changed.
    """
    is_over = owner.has_ended or idle_s >= IDLE_S
    return is_over and is_in_home(step, attempt_id, owner, durable_step, durable_attempt_id)


def is_in_home(
    step: int, attempt_id: int, owner: TrainingRecord, durable_step: int, durable_attempt_id: int | None
) -> bool:
    """Return whether a training would lose no step with a local checkpoint. See `may_evict` for the arguments."""
    if not owner.owns(attempt_id):
        return False
    if durable_attempt_id is not None and (
        durable_attempt_id < attempt_id or owner.abandons(durable_step, durable_attempt_id)
    ):
        return False
    return durable_step >= step
