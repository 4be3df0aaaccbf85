"""Finds the checkpoint that a later attempt of the job would resume from, if this attempt ended now."""

from ....protocol.checkpoints import SaveId, abandoned_by_rollback
from ..state.job_state import JobState


def last_step(job: JobState) -> int:
    """Return the step of the current resilient function's best committed checkpoint, or -1 if there is none.

    The local tier does not count, because another attempt may run on other nodes.
    """
    function = job.function_of(SaveId(0, job.epoch, job.round.index)) if job.round.seats else 0
    good = [r for r in job.saves.records.values() if r.durable_is_good and r.function == function]
    good = [record for record in good if not job.training.abandons(record)]
    left = abandoned_by_rollback((record.save for record in good), youngest=job.epoch)
    frameworks = job.script.framework_step if job.script.framework_function == function else -1
    return max([frameworks, *(record.step for record in good if record.save not in left)])
