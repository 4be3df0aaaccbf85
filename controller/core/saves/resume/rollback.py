"""Makes the rollback that `ckpt_step` asks for happen once, although the setting stays in the batch script.

A rollback takes effect when its attempt completes a checkpoint on any tier. Until then it is pending, so a job that
only evaluates an old checkpoint abandons nothing. Afterwards no job resumes from the abandoned branch, and jobs with
the same `ckpt_step` and `rollback_id` continue the new one. Another value of either setting asks for a new rollback.

The rollback of `perdure rollback` is pending until the ranks have finished a step, and can be undone until then.
"""

from msgspec.structs import replace

from .....protocol.checkpoints import SaveId
from .....protocol.control.rank_orders import RollbackOrder
from .....protocol.control.script_requests import STANDBY_SAVE
from .....protocol.log_events.checkpoints import RollbackEvent
from .....protocol.training import Rollback, TrainingRecord
from ...state.job_state import JobState
from ...state.operator import PendingRequest
from ...state.saves import CheckpointRecord


def wanted_step(job: JobState) -> int | None:
    """Return the step that this attempt rolls back to, or None if it does not roll back."""
    return None if job.training.is_rollback_done else job.settings.ckpt_step


def inherit(job: JobState, record: TrainingRecord, *, is_copy: bool) -> TrainingRecord:
    """Apply the rollbacks of earlier jobs, once all checkpoints are known. Return this attempt's record."""
    if (pending := record.pending) is not None:  # the attempt may have been killed before it updated the record
        saved = (
            checkpoint for checkpoint in job.saves.records.values() if checkpoint.save.attempt_id == pending.attempt_id
        )
        if any(checkpoint.durable.complete or checkpoint.local.complete or checkpoint.spent for checkpoint in saved):
            record = record.with_rollback_in_effect()
    job.training.rollbacks = record.rollbacks
    job.training.is_rollback_done = is_done = not is_copy and is_rollback_done(job, record)
    if is_done and (step := job.settings.ckpt_step) is not None:
        again = (job.settings.rollback_id or 0) + 1
        text = f"ckpt_step = {step}: an earlier job has rolled back to that step, and this job continues its work"
        job.log(RollbackEvent(f"{text}; to roll back again, set rollback_id = {again}", step=step))
    if _is_left_to_framework(job):
        job.training.is_rollback_done = True
    # Another rollback replaces the last one only when it takes effect.
    is_step_used = record.is_step_used and not is_copy and job.settings.ckpt_step is not None
    return replace(record, pending=None, is_step_used=is_step_used, unmarked_until=None)


def _is_left_to_framework(job: JobState) -> bool:
    """Whether `ckpt_step` can only name a checkpoint that the framework has written, and will load by itself."""
    step = job.settings.ckpt_step
    is_listed = any(step in scan.framework_steps for scan in job.training.scans.values())
    if step is None or not (is_listed or STANDBY_SAVE in job.script.asked):
        return False
    return all(record.step != step for record in usable_checkpoints(job))


def is_rollback_done(job: JobState, record: TrainingRecord) -> bool:
    """Whether an earlier job has carried out this job's `ckpt_step` and `rollback_id`."""
    return record.served == (job.settings.ckpt_step, job.settings.rollback_id)


def follows_one_without_job(job: JobState) -> bool:
    """Whether this attempt is the first after `perdure rollback --save`."""
    record = job.training.record
    if record is None or not record.rollbacks:
        return False
    last = record.rollbacks[-1]
    return last.is_without_job and record.attempt_ids[-2:] == (last.attempt_id, job.attempt_id)


def begin(job: JobState, base: SaveId) -> None:
    """Record that the first round goes back to the checkpoint `base`."""
    training = job.training
    if training.record is None:
        return
    if training.record.abandons(base.step, base.attempt_id):
        text = f"ckpt_step = {base.step} selects a checkpoint that an earlier rollback has abandoned"
        job.log(RollbackEvent(text, level="warning", step=base.step))
    pending = Rollback(base.step, base.attempt_id, job.attempt_id, job.settings.rollback_id)
    training.record = replace(training.record, pending=pending)
    training.rollbacks = training.record.with_rollback_in_effect().rollbacks
    text = f"rolling back to step {base.step} (ckpt_step); this job's first checkpoint abandons all later steps"
    job.log(RollbackEvent(text, step=base.step))


def undo(job: JobState, pending: PendingRequest, why: str) -> bool:
    """Return to the branch that an operator's tentative rollback has left, and fail its request. Returns True."""
    training = job.training
    assert training.before_rollback is not None, "only an applied rollback is tentative"
    earlier, training.rollbacks, job.saves.suspicions = training.before_rollback
    if training.record is not None:
        training.revise(training.record, pending=earlier)
    step = max(_best_step(job), 0)
    if (frameworks := training.framework_rollback) is not None:
        training.framework_rollback = frameworks.replaces
        job.script.framework_step = frameworks.former_step
        step = max(step, frameworks.former_step)
    job.budget.go_back(step, job.round.index + 1)
    job.log(RollbackEvent(f"{pending.title} is undone: returning to step {step}", step=step))
    job.touch_all()
    return job.conclude(pending, f"{why}; the rollback is undone, and the job continues from its newest checkpoint")


def undo_if_unusable(job: JobState) -> bool:
    """Undo a tentative rollback if the next round cannot resume from its checkpoint. Return whether it is undone."""
    pending = job.operator.tentative_rollback
    if pending is None or _best_step(job) >= pending.request.step:
        return False
    if job.training.framework_rollback is not None:  # only the ranks can tell
        return False
    return undo(job, pending, f"the checkpoint of step {pending.request.step} is damaged or out of reach")


def order_for_framework(job: JobState) -> RollbackOrder:
    """Return what the requested and the unfinished rollbacks need of a framework that writes its own checkpoints."""
    spared = [pending.request.step for pending in job.operator.pending if pending.spares_base]
    rollback = job.training.unrecorded_rollback
    if rollback is None:
        return RollbackOrder(tuple(spared))
    return RollbackOrder((*spared, rollback.step), rollback.step, is_final=job.operator.tentative_rollback is None)


def usable_checkpoints(job: JobState) -> list[CheckpointRecord]:
    """Return the usable checkpoints of the first resilient function, which is the only one that can be rolled back."""
    reachable = job.daemons.reachable()
    return [record for record in job.saves.records.values() if record.function == 0 and record.is_usable(reachable)]


def _best_step(job: JobState) -> int:
    return max((record.step for record in usable_checkpoints(job) if not job.training.abandons(record)), default=-1)
