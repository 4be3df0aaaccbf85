"""Limits the log lines, and so the history, of a job that may save every step to the local tier."""

from .....protocol.checkpoints import Tier
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.saves import CheckpointRecord

QUIET_S = 60.0


def admit(job: JobState, record: CheckpointRecord) -> bool:
    """Return whether to log a complete local checkpoint. Routine automatic ones get one line in QUIET_S."""
    checkpoints = job.round.checkpoints
    is_automatic = job.settings.non_persistent_save_interval == "auto" and record.alone is Tier.LOCAL
    is_routine = job.phase is JobPhase.RUNNING and not record.is_last and job.stop.request is None
    logged_at = checkpoints.local_logged_at
    if is_automatic and is_routine and logged_at is not None and 0 <= job.now - logged_at < QUIET_S:
        return False
    checkpoints.local_logged_at = job.now
    return True


def note_failure(job: JobState) -> None:
    """Log the next complete checkpoint, which shows that the tier works again."""
    job.round.checkpoints.local_logged_at = None
