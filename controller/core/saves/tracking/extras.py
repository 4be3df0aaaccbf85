"""Stores with an *extra* checkpoint, such as a rescue or a final copy, that it is none of the regular ones.

Rules:
1. In later jobs, the mark has one effect: the checkpoint never displaces a regular one (`retention.py`). It is
   otherwise treated as a regular one, because it may be all that is left of its job's work.
2. If the script alone chooses the durable checkpoints, the newest of those is its result, such as its best model. An
   extra checkpoint then serves only resumes, and gets a second mark (`checkpoint_io/format/marks.py`).
3. A step is not written twice, so an extra checkpoint may come to stand for one that the script asks for. It is then
   *adopted* as a regular one, and loses its marks at the end of the job.
4. The checkpoint of `perdure reload` has no mark, but displaces no regular one either, because a rollback may follow.

A name of its own would show the kind without a mark. But frameworks and users' scripts look for `iter_N`, and would
miss the job's newest work.
"""

from msgspec.structs import replace

from .....protocol.checkpoints import CommitOrder, SaveId
from ...state.job_state import JobState
from ...state.saves import CheckpointKind, CheckpointRecord


def is_left_to_script(job: JobState) -> bool:
    """Whether the script alone chooses the durable checkpoints. Megatron has its own interval and needs the tracker."""
    return job.settings.save_interval is None and job.settings.trainer_save_dir is None


def with_marks(job: JobState, record: CheckpointRecord, order: CommitOrder) -> CommitOrder:
    """Return the order that commits `record` with the marks of its kind."""
    if not record.is_extra or record.is_adopted or record.is_untracked:  # an untracked one has its kind in its name
        return order
    record.is_marked_extra = True
    return replace(order, extra_kind=record.kind.value, is_resume_only=is_left_to_script(job))


def mark_if_for_reload(job: JobState, record: CheckpointRecord) -> None:
    """Note whether a new checkpoint is that of a reload, and was not due anyway."""
    interval = job.settings.save_interval
    is_due = isinstance(interval, int) and record.step % interval == 0
    is_at_reload = job.stop.renews and job.is_of_round(record.save) and record.step == job.stop.step
    record.is_for_reload = is_at_reload and not is_due


def displaces_regular(record: CheckpointRecord) -> bool:
    if record.is_for_reload:
        return False
    return not record.is_extra and (record.is_adopted or not record.is_marked_extra)


def adopt(record: CheckpointRecord) -> None:
    """Let a checkpoint stand for a regular one of its step."""
    if not record.is_untracked:
        record.kind = CheckpointKind.REGULAR
        record.is_adopted = True


def adopt_last_step(job: JobState, function: int, step: int) -> None:
    """Adopt the checkpoint of the step at which a training has ended. A round that resumes there saves no other."""
    for record in job.saves.of_step(step):
        if record.function == function and record.is_marked_extra:
            adopt(record)


def to_unmark(job: JobState) -> tuple[SaveId, ...]:
    """Return the adopted checkpoints that have the marks of extra ones."""
    adopted = (record for record in job.saves.records.values() if record.is_adopted and record.is_marked_extra)
    return tuple(record.save for record in adopted if record.durable_is_good)
