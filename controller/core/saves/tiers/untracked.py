"""*Untracked* checkpoints: the standby and local checkpoints of a job in which Megatron writes the durable ones.

Rules:
1. On the durable tier they have names of their own, and Megatron's tracker file never names one
   (`checkpoint_io/storage/commits/rename/untracked.py`).
2. The ranks decide whether one still continues the training. Megatron's checkpoint is always the fallback.
3. The durable tier keeps only the newest, until Megatron commits a checkpoint that supersedes it.
"""

from .....protocol.checkpoints import SaveId, SaveReport, Tier
from ...state.job_state import JobState
from ...state.saves import CheckpointKind, CheckpointRecord, age_of
from .. import retention


def is_default(job: JobState) -> bool:
    """Whether the checkpoints that the ranks save at present are untracked."""
    return job.has_megatrons_writer


def frameworks_step(job: JobState) -> int | None:
    """Return the step that Megatron loads in a round without an untracked checkpoint, if it has written one itself."""
    script = job.script
    if is_default(job) and script.framework_function == job.completed and script.framework_step >= 0:
        return script.framework_step
    return None


def mark(job: JobState, record: CheckpointRecord, report: SaveReport) -> None:
    """Decide whether a checkpoint is untracked, given the first report on it."""
    if report.is_untracked:
        record.is_untracked = True
        record.kind = CheckpointKind.STANDBY
    elif record.ours:
        record.is_untracked = is_default(job)
    elif report.tier is Tier.LOCAL:  # nothing shows which writer the earlier job had
        record.is_untracked = job.script.is_megatron
    record.set_aside = record.is_untracked


def drop_superseded(job: JobState, frameworks: SaveId) -> None:
    """Delete from the durable tier those that are no newer than the checkpoint which the framework has committed."""
    age = age_of(frameworks, ours=True)
    for record in list(job.saves.records.values()):
        if record.is_untracked and record.durable.is_present and record.age <= age:
            retention.drop(job, record, Tier.DURABLE)
