"""Answers ranks that call `save(step, state, last=True)` for a step that they have already saved in this round.

The first attempt may have gone to the local tier only, or any one rank may have skipped it or failed. Only the
controller knows, so each rank finishes its own part of the first attempt and then waits for a reply.

If the local tier has the whole first attempt, that step is now due, so the job copies it (`phases/copying.py`). The
ranks write it again only if their state is all that is left of it. Both attempts have the same name. The second
therefore begins only when all ranks wait, so that no report on the first is still to come, and when the files of the
first are deleted. The ranks limit their wait to `save_timeout`.
"""

from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.saves import TierState
from .. import retention
from . import extras, outcomes


def decide(job: JobState) -> bool:
    """Send the reply to the waiting ranks, once it is known."""
    checkpoints = job.round.checkpoints
    save = job.save_id(checkpoints.repeated_step)
    record = job.saves.records.get(save)
    outcomes.note_begun(job, save, last=True)
    if record is not None and not record.is_last:  # the trainer now asks for that very step
        record.is_last = True
        extras.adopt(record)
        return True
    if job.phase is not JobPhase.RUNNING or outcomes.is_stored(job, save.step):
        return _answer(job, again=False)
    if len(checkpoints.repeating) < job.round.size:
        return False
    tier = outcomes.storing_tier(job)
    if record is not None:
        # The first attempt is complete, and its commit may still make a second one unnecessary.
        if record.on[tier].state in (TierState.QUEUED, TierState.COMMITTING):
            return False
        if record.local.sound and job.copy.is_active:
            return False
        if record.on[tier].is_present:
            retention.drop(job, record, tier)
            return True
        if record.local.sound:  # its copy has failed, and is repeated later
            return _answer(job, again=False)
        record.alone = tier
    if retention.is_being_deleted(job, save, tier):
        return False
    retention.reopen(job, save, tier)
    outcomes.note_repeated(job, save)
    # Both attempts have one name, so a cancellation of the first would end the second too.
    checkpoints.cancelled = tuple(other for other in checkpoints.cancelled if other != save)
    return _answer(job, again=True)


def _answer(job: JobState, *, again: bool) -> bool:
    checkpoints = job.round.checkpoints
    checkpoints.reply = checkpoints.repeated_step, again
    checkpoints.repeating.clear()
    job.touch_all()
    return False
