"""Finds the step that the next round, or a later attempt of the job, would resume from if nothing more were saved."""

from .....protocol.checkpoints import abandoned_by_rollback
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord


def last_step(job: JobState) -> int:
    """Return the step of the current resilient function's best committed checkpoint, or -1 if there is none.

    The local tier does not count, because another attempt may run on other nodes.
    """
    function = job.function_of(job.save_id(0)) if job.round.assignments else 0
    good = [r for r in job.saves.records.values() if r.durable_is_good and r.function == function]
    good = [record for record in good if not job.training.abandons(record)]
    left = abandoned_by_rollback((record.save for record in good), youngest=job.attempt_id)
    frameworks = job.script.framework_step if job.script.framework_function == function else -1
    return max([frameworks, *(record.step for record in good if record.save not in left)])


def usable_step(job: JobState, *, durable: bool = False) -> int:
    """Return the highest step that the round has saved or has resumed from. durable: ignore the local tier."""
    round = job.round
    reachable = job.daemons.reachable()

    def is_usable(record: CheckpointRecord) -> bool:
        is_saved_by_round = record.ours and record.save.round == round.index
        if not is_saved_by_round and record.save != round.resumed_save:
            return False
        if not is_saved_by_round and round.checkpoints.own_start is not None:
            return False  # the trainer has declined it
        if _is_durable(record):
            return True
        if durable:
            return False
        return record.local.is_expected or record.local_is_good(reachable)

    steps = (record.step for record in job.saves.records.values() if is_usable(record))
    return max(steps, default=-1)


def durable_step(job: JobState, up_to: int) -> int:
    """Return the current function's highest step up to `up_to` that is complete on the durable tier, or 0."""
    records = (record for record in job.saves.records.values() if record.function == job.completed)
    return max((record.step for record in records if _is_durable(record) and record.step <= up_to), default=0)


def _is_durable(record: CheckpointRecord) -> bool:
    return record.durable.sound or record.durable.is_expected
