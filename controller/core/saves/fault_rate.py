"""Passes a failover on to the history of faults."""

from ..state.job_state import JobState
from . import standby_history


def note_failover(job: JobState) -> None:
    if job.round.times.runs_since is not None:
        standby_history.note_failover(job, job.round.times.runs_since)
