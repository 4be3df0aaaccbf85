"""Decides which checkpoints are *milestones*, and follows the marks of kept checkpoints.

Rules:
1. A checkpoint of a multiple of `save_retain_interval` is a milestone. It gets the mark KEEP with its commit, so that
   later jobs and `perdure checkpoints prune` spare it without the setting.
2. If a multiple has no checkpoint, the next regular one is marked in its place.
3. Without `most_recent_k`, a job deletes only its own checkpoints and the previous one, as Megatron does.
4. Users add and remove marks at any time, so only the storage knows them. A checkpoint daemon refuses to delete a
   marked checkpoint, and looks with each commit whether some of the known marks are gone.
"""

from heapq import nsmallest

from .....protocol.checkpoints import SaveId, is_milestone
from .....protocol.log_events.checkpoints import MilestoneEvent
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord, TierState
from .. import safety
from . import extras

MARKS_CHECKED = 32
"""How many marks a commit checks. Each costs a request to the storage."""


def is_multiple(job: JobState, record: CheckpointRecord) -> bool:
    return is_milestone(record.step, job.settings.save_retain_interval) and not record.is_untracked


def note_commit_order(job: JobState, record: CheckpointRecord) -> None:
    """Apply `save_retain_interval` to a checkpoint that is about to be committed."""
    interval = job.settings.save_retain_interval
    if interval is None or record.is_untracked:
        return
    if is_multiple(job, record):
        record.is_kept = True
    if record.is_extra:
        return
    _note_previous(job, record)
    missing = _missing_milestone(job, record, interval)
    job.saves.lost_milestone = None
    if missing is None or is_multiple(job, record):
        return
    record.is_kept = True
    retained = f"step {missing}, which save_retain_interval = {interval} would keep"
    text = f"there is no checkpoint of {retained}; step {record.step} is kept in its place"
    job.log(MilestoneEvent(text, level="warning", step=record.step, missing_step=missing))


def note_failed_commit(job: JobState, record: CheckpointRecord) -> None:
    """Let the next checkpoint replace a milestone, although a later one may be committed already."""
    if is_multiple(job, record):
        job.saves.lost_milestone = record.step


def _missing_milestone(job: JobState, record: CheckpointRecord, interval: int) -> int | None:
    """Return the multiple that the training has passed without a checkpoint since its previous one, if any."""
    multiple = record.step // interval * interval
    earlier = [other for other in safety.on_branch(job, record.function) if other.step < record.step]
    stored = [other for other in earlier if other.durable_is_good or other.durable.state is TierState.COMMITTING]
    steps = [other.step for other in stored if extras.displaces_regular(other) or other.is_kept]
    # The framework may have saved or loaded a checkpoint by itself.
    steps += [job.script.framework_step, job.round.checkpoints.own_start or 0]
    if multiple > max((step for step in steps if 0 < step < record.step), default=0):
        return multiple
    return job.saves.lost_milestone


def _note_previous(job: JobState, record: CheckpointRecord) -> None:
    """Note the newest regular checkpoint, and the extra ones after it, unless the training has gone back."""
    others = [other for other in job.saves.records.values() if other.function == record.function]
    good = [other for other in others if other.durable_is_good]
    for other in sorted(good, key=lambda other: other.age, reverse=True):
        if other.step >= record.step:
            return
        other.was_previous = True
        if extras.displaces_regular(other):
            return


def is_spared(job: JobState, record: CheckpointRecord) -> bool:
    """Whether a checkpoint stays although newer ones have displaced it."""
    if not record.is_committed:
        return False
    if is_multiple(job, record):
        return True
    return job.settings.most_recent_k is None and not record.ours and not record.was_previous


def marks_to_check(job: JobState) -> tuple[SaveId, ...]:
    """Return the kept checkpoints whose marks the next commit checks: those that have waited longest."""
    records = job.saves.records.values()
    kept = [record for record in records if record.is_kept and record.is_committed and not is_multiple(job, record)]
    here = [record for record in kept if not job.former_directory(record.save)]
    chosen = nsmallest(MARKS_CHECKED, here, key=lambda record: record.mark_checked_at)
    for record in chosen:
        record.mark_checked_at = job.now
    return tuple(record.save for record in chosen)
