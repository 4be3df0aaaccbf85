"""Answers ranks that call `save(step, state, last=True)` for a step that they have already saved in this round.

The first attempt may have gone to the local tier only, or any one rank may have skipped it or failed. Only the
controller knows, so each rank finishes its own part of the first attempt and then waits for a reply.

A copy from the local tier (`phases/copying.py`) cannot take the second attempt's place. A skipped attempt leaves no
shard to copy, and neither does a failed one in a job without that tier. The trainer may also have changed its state
since the first attempt, so a copy gives way.

Both attempts have the same name. The second therefore begins only when all ranks wait, so that no report on the first
is still to come, and when the files of the first are deleted. The ranks limit their wait to `save_timeout`.
"""

from .....protocol.checkpoints import SaveId, Tier
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.saves import CheckpointRecord, TierState
from .. import retention
from . import extras, outcomes


def decide(job: JobState) -> bool:
    """Send the reply to the waiting ranks, once it is known."""
    checkpoints = job.round.checkpoints
    save = job.save_id(checkpoints.repeated_step)
    outcomes.note_begun(job, save, last=True)
    record = job.saves.records.get(save)
    if record is not None and record.is_extra:  # the trainer now asks for that very step
        extras.adopt(record)
        record.is_last = True
    if job.phase is not JobPhase.RUNNING or outcomes.is_stored(job, save.step):
        _answer(job, again=False)
    elif len(checkpoints.repeating) == job.round.size and _clear_first_attempt(job, save):
        outcomes.note_repeated(job, save)
        # Both attempts have one name, so a cancellation of the first would end the second too.
        checkpoints.cancelled = tuple(other for other in checkpoints.cancelled if other != save)
        _answer(job, again=True)
    return False


def drop_first_attempt(job: JobState, record: CheckpointRecord) -> None:
    """After a second attempt is committed, delete the local shards of the first, so that no restore mixes the two."""
    if record.alone is Tier.DURABLE and record.local.is_present:
        retention.drop(job, record, Tier.LOCAL)


def _answer(job: JobState, *, again: bool) -> None:
    checkpoints = job.round.checkpoints
    checkpoints.reply = checkpoints.repeated_step, again
    checkpoints.repeating.clear()
    job.touch_all()


def _clear_first_attempt(job: JobState, save: SaveId) -> bool:
    """Delete what the first attempt has left on the storing tier. Return whether the second attempt can begin."""
    tier = outcomes.storing_tier(job)
    record = job.saves.records.get(save)
    if record is not None:
        on = record.on[tier]
        # The first attempt is complete, and its commit may still make a second one unnecessary.
        if on.state in (TierState.QUEUED, TierState.COMMITTING):
            return False
        if on.is_present:
            retention.drop(job, record, tier)
    if retention.is_being_deleted(job, save, tier):
        return False
    retention.reopen(job, save, tier)
    if record is not None:
        record.alone = tier
    return True
