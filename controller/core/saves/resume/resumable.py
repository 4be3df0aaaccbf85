"""Finds how far the latest round has saved its own work, for the decisions about what it still has to save.

Unlike `safety.py`, these functions count on writes and commits that are under way.
"""

from ...state.job_state import JobState
from ...state.saves import CheckpointRecord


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
        if durable and not job.copy.is_copying(record.save):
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
