"""Log events about checkpoints."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import UNSET, UnsetType

from .base import LogEvent


class CheckpointEvent(LogEvent, tag="checkpoint", frozen=True, kw_only=True):
    """A checkpoint is complete in the `save` directory, and a restart can resume from it."""

    step: int
    """The step of the checkpoint."""
    save_round: int
    """The round that saved the checkpoint."""
    ranks: int
    """The number of ranks that saved it."""
    nbytes: int
    """Its size in bytes."""
    local_s: float | None
    """The seconds until it was complete on the local tier, if it was."""
    durable_s: float | None
    """The seconds until it was complete on the durable tier."""
    digest: str
    """The digest of its contents."""


class FrameworkCheckpointEvent(LogEvent, tag="framework_checkpoint", frozen=True, kw_only=True):
    """A round has found a durable checkpoint that the script's framework, such as Megatron Bridge, wrote by itself."""

    step: int
    """The step of the checkpoint."""


class LocalSaveEvent(LogEvent, tag="local_save", frozen=True, kw_only=True):
    """A checkpoint is complete on the local tier. The level is `debug`. An automatic interval logs one a minute."""

    step: int
    """The step of the checkpoint."""


class AtRiskEvent(LogEvent, tag="at_risk", frozen=True, kw_only=True):
    """How much work a failed process or GPU would lose, and how much a lost node, as measured in the first steps.

    Action: If that is too much, remove the cause or use the setting that the message names; see
    [what a fault costs](faults.md#what-a-fault-costs). `perdure status` has the current figures.
    """

    process_steps: int | None
    """The finished steps that a failed process or GPU may lose; null if no known interval limits them."""
    node_steps: int | None
    """The finished steps that a lost node may lose; null if no known interval limits them."""


class RescueEvent(LogEvent, tag="rescue", frozen=True, kw_only=True):
    """After a fault, the surviving ranks save the last finished step, so that no finished step is lost."""

    step: int
    """The step that is being saved."""
    tiers: Sequence[str]
    """`local`, `durable`, or both."""
    from_replicas: Sequence[int]
    """The ranks whose state comes from a data-parallel replica."""


class StandbyEvent(LogEvent, tag="standby", frozen=True, kw_only=True):
    """After a fault, the job writes the recent step that all ranks have kept in host memory."""

    step: int
    """The step that is being saved."""


class NoRescueEvent(LogEvent, tag="no_rescue", frozen=True, kw_only=True):
    """The last finished step cannot be saved after a fault, so the job resumes from a standby or an older checkpoint.

    Action: None, unless this happens at every fault. The message gives the reason; see
    [rescues](checkpoints.md#when-there-is-no-rescue).
    """

    step: int
    """The last finished step, or -1 if it is not known."""
    reason: str
    """Why it is not saved."""


class CheckpointsEvent(LogEvent, tag="checkpoints", frozen=True):
    """A message from a rank's checkpoint writer.

    Action: The message gives the fix.
    """

    shown_as = "storage"


class DaemonEvent(LogEvent, tag="depot", frozen=True):
    """A message from a node's checkpoint daemon.

    Action: After a warning or an error, check the directory that the message names.
    """

    shown_as = "storage"


class SaveStalledEvent(LogEvent, tag="save_stalled", frozen=True, kw_only=True):
    """A checkpoint that Megatron writes by itself has made no progress for `save_timeout`. The save goes on.

    Action: Check the health of the checkpoint directory's file system. Later checkpoints wait for this one.
    """

    shown_as = "storage"

    step: int
    """The step of the checkpoint."""


class SaveFailedEvent(LogEvent, tag="save_failed", frozen=True, kw_only=True):
    """A rank could not write its shard of a checkpoint or has skipped the checkpoint, or a save of Megatron has failed.
    The console shows a skipped checkpoint as `SKIPPED`.

    Action: After a failure, check the space and health of the checkpoint directory's file system. If checkpoints are
    often skipped, save less often, or set `on_busy=wait`.
    """

    step: int
    """The step of the checkpoint."""
    tier: str
    """`local` or `durable`."""
    skipped: bool | UnsetType = UNSET
    """True if the rank has not tried to write the checkpoint."""
    busy: bool | UnsetType = UNSET
    """True if the checkpoint was skipped because earlier ones were still being written."""

    @classmethod
    def console_name(cls, fields: Mapping[str, Any]) -> str:
        return "skipped" if fields.get("skipped") else super().console_name(fields)


class SavePassedEvent(LogEvent, tag="save_passed", frozen=True, kw_only=True):
    """Some ranks did not save a step that others saved.

    Action: In a hand-written loop, call `save()` on every rank at the same steps.
    """

    shown_as = "save_missed"

    step: int
    """The step of the checkpoint."""
    ranks: Sequence[int]
    """The ranks that did not save."""


class SaveLostEvent(LogEvent, tag="save_lost", frozen=True, kw_only=True):
    """A local checkpoint cannot be used, so the job resumes from an older one.

    Action: Set `replication`, or save to the durable tier more often.
    """

    step: int
    """The step of the checkpoint."""


class SaveUnfinishedEvent(LogEvent, tag="save_unfinished", frozen=True, kw_only=True):
    """A local checkpoint that an earlier job never finished is ignored."""

    step: int
    """The step of the checkpoint."""


class BadSaveEvent(LogEvent, tag="bad_save", frozen=True, kw_only=True):
    """A checkpoint could not be restored and will not be used again.

    Action: Run `perdure checkpoints verify`, and check the storage.
    """

    step: int
    """The step of the checkpoint."""
    tier: str
    """`local` or `durable`."""


class QuarantinedEvent(LogEvent, tag="struck", frozen=True, kw_only=True):
    """A checkpoint is quarantined, because it may hold corrupted state or keeps failing.

    Action: Examine the checkpoint before you delete it.
    """

    shown_as = "quarantine"

    step: int
    """The step of the checkpoint."""
    tiers: Sequence[str]
    """The tiers that hold the checkpoint."""
    with_step: int | None = None
    """The step of the checkpoint whose quarantine this one shares, if any."""


class DropInSavedEvent(LogEvent, tag="drop_in_saved", frozen=True):
    """A drop-in `save` or `async_save` has succeeded after a failure, which was logged with the step -1."""


class CommitWithheldEvent(LogEvent, tag="commit_withheld", frozen=True, kw_only=True):
    """A write to `save` has ended after its checkpoint was quarantined, so it is deleted instead of committed."""

    step: int
    """The step of the checkpoint."""


class MilestoneEvent(LogEvent, tag="milestone", frozen=True, kw_only=True):
    """A multiple of `save_retain_interval` has no checkpoint, so the next checkpoint is kept in its place.

    Action: An earlier line says why the save failed. `perdure checkpoints unkeep STEP` releases the checkpoint.
    """

    step: int
    """The step of the checkpoint that is kept."""
    missing_step: int
    """The multiple."""


class QuarantineLiftedEvent(LogEvent, tag="quarantine_lifted", frozen=True, kw_only=True):
    """A quarantined checkpoint is usable again, because nothing shows that it caused the failure."""

    step: int
    """The step of the checkpoint."""
    tiers: Sequence[str]
    """The tiers on which the step is usable again."""


class CommitFailedEvent(LogEvent, tag="unpublished", frozen=True, kw_only=True):
    """An agent could not commit a checkpoint.

    Action: Check the durable tier's file system.
    """

    shown_as = "commit_failed"

    step: int
    """The step of the checkpoint."""


class LastCommitLateEvent(LogEvent, tag="publish_late", frozen=True):
    """Checkpoints were not committed within `save_timeout` when the ranks stopped.

    Action: Raise `save_timeout`, or check the storage.
    """

    shown_as = "commit_late"


class SaveProgressEvent(LogEvent, tag="save_progress", frozen=True, kw_only=True):
    """A checkpoint that takes long is still being written."""

    step: int
    """The step of the checkpoint."""
    tier: str
    """The tier that is being written."""
    nbytes: int
    """The bytes that all ranks have written so far."""


class SaveReplacedEvent(LogEvent, tag="save_replaced", frozen=True, kw_only=True):
    """An unfinished checkpoint is left out in favour of a newer one, because the storage is too slow for both."""

    shown_as = "skipped"

    step: int
    """The step of the checkpoint that is left out."""


class WriteWaitEvent(LogEvent, tag="write_wait", frozen=True, kw_only=True):
    """A restart waits, or does not wait, for a checkpoint that the ranks were writing at the fault."""

    step: int
    """The step of the checkpoint."""


class FinalCopyEvent(LogEvent, tag="final_copy", frozen=True, kw_only=True):
    """Before the job ends, it copies its newest local checkpoint to `save`."""

    step: int
    """The step of the checkpoint."""


class CatchUpEvent(LogEvent, tag="catch_up", frozen=True, kw_only=True):
    """`save` lacks a checkpoint that was due, so the job copies a local one there while it trains.

    Action: If the copy fails, free space in `save` or repair it. The job keeps trying.
    """

    step: int
    """The step of the checkpoint."""


class TierSpillEvent(LogEvent, tag="tier_takeover", frozen=True):
    """The durable tier takes the checkpoints of a full or failing local tier, or has stopped doing so.

    Action: Free space in the local checkpoint directory, or repair its disk.
    """

    shown_as = "local_tier"


class CommitWaitEvent(LogEvent, tag="commit_wait", frozen=True, kw_only=True):
    """A restart waits for the commit of a checkpoint that all ranks have written."""

    is_routine = True

    step: int
    """The step of the checkpoint."""


class CommitLateEvent(LogEvent, tag="commit_late", frozen=True, kw_only=True):
    """A restart continues without a checkpoint whose commit took too long.

    Action: Check the durable tier's file system.
    """

    step: int
    """The step of the checkpoint."""


class InventoryWaitEvent(LogEvent, tag="stock_wait", frozen=True):
    """A round waits for nodes to report which checkpoints they hold."""

    is_routine = True


class InventoryLateEvent(LogEvent, tag="stock_late", frozen=True):
    """A round starts without the checkpoints of nodes that did not report them in time.

    Action: Check the file systems of those nodes.
    """

    shown_as = "scan_late"


class OlderBranchEvent(LogEvent, tag="older_branch", frozen=True):
    """The job resumes from a lower step than the highest on disk, which an older job wrote or a rollback abandoned.

    Action: After a warning, set `ckpt_step` to resume from the other checkpoint.
    """


class RollbackEvent(LogEvent, tag="rollback", frozen=True, kw_only=True):
    """The job rolls back for `perdure rollback` or `ckpt_step`, or does not because an earlier job has done so.

    Action: To roll back to the same step again, change `rollback_id`.
    """

    step: int
    """The step of the checkpoint."""


class RestoredEvent(LogEvent, tag="restored", frozen=True, kw_only=True):
    """All ranks have restored their state, from host memory or from files."""

    step: int
    """The step of the checkpoint."""
    sources: dict[str, int]
    """The bytes that the ranks have read from `memory`, the `local` tier and the `durable` tier."""


class ResumeCheckEvent(LogEvent, tag="resume_check", frozen=True, kw_only=True):
    """The result of comparing the first steps after a resume with their earlier run.

    Action: If the resume is not exact, `perdure rehearse` can find the state that is not restored.
    """

    shown_as = "resume"

    result: str
    """`verified`, `unverified`, `not_exact`, `retried` (in new processes) or `refused`."""
    comparison: str
    """`same_loss`, `close_loss`, `same_inputs`, `no_record`, `other_batch`, `other_random`, `other_loss`,
    `other_rates`, `other_state` or `dropped_state`."""
    resumed_step: int
    """The step of the checkpoint."""
    step: int | None
    """The compared step."""
    exactness: dict[str, int | str | None]
    """What all resumes of the training have found so far, as in `verdict.json`."""


class TrainingEvent(LogEvent, tag="training", frozen=True):
    """Which training the job continues or ignores, after a change of its arguments or its checkpoint directory.

    Action: Give each training its own `save` directory, and all jobs of one training the same.
    """


class LeftoverTierEvent(LogEvent, tag="leftover_tier", frozen=True, kw_only=True):
    """Checkpoints of this user's other trainings, which no running job claims, take up the nodes' shared memory.

    Action: Remove the directories with the line's command, unless those trainings should resume from them.
    """

    directories: Sequence[str]
    """The largest of the directories."""
    nbytes: int
    """The most bytes that such directories take on one node."""


class NameTakenEvent(LogEvent, tag="name_taken", frozen=True, kw_only=True):
    """A checkpoint takes the name of another resilient function's last checkpoint, which is kept under another name."""

    step: int
    """The step of the checkpoint."""


class SuperfluousEvent(LogEvent, tag="superfluous", frozen=True, kw_only=True):
    """A duplicate of a committed checkpoint is deleted."""

    is_routine = True

    step: int
    """The step of the checkpoint."""


class PartialDeletedEvent(LogEvent, tag="partial_deleted", frozen=True, kw_only=True):
    """An incomplete local checkpoint is deleted. Not on the console."""

    step: int
    """The step of the checkpoint."""


class UncopiedEvent(LogEvent, tag="uncopied", frozen=True, kw_only=True):
    """A local checkpoint has fewer copies than `replication` asks for.

    Action: Add nodes, lower `replication`, or give the job more time to stop.
    """

    shown_as = "replication"

    step: int | UnsetType = UNSET
    """The step of the checkpoint."""


class CopiesLagEvent(LogEvent, tag="copies_lag", frozen=True, kw_only=True):
    """Shard copies are made more slowly than local checkpoints are saved.

    Action: Save less often, or check the network.
    """

    shown_as = "replication"

    step: int
    """The step of the checkpoint."""


class UnwritableEvent(LogEvent, tag="unwritable", frozen=True):
    """A node cannot write to a checkpoint directory.

    Action: Fix the directory's mount or permissions, or drain the node.
    """


class DiskSpaceEvent(LogEvent, tag="disk_space", frozen=True):
    """The checkpoints that the job will keep do not fit into the free space of their file system.

    Action: Set `most_recent_k` with the command in the message, or free some space.
    """


class PreemptTimeEvent(LogEvent, tag="preempt_time", frozen=True):
    """Saving a checkpoint takes longer than `preempt_time` allows.

    Action: Set the value that the message advises.
    """
