"""Measures the job's fault rate, from which ranks derive the checkpoint intervals that are set to auto."""

from msgspec.structs import replace

from ..state.job_state import JobState
from . import standby_history


def note_round(job: JobState) -> None:
    """Add the round that has just ended to the fault rate. Called when the next round is planned."""
    standby_history.note_round(job)
    round = job.round
    rate = job.fault_rate
    if not round.faults.findings:
        _add_run_time(job, round.times.runs_since, job.now)
        return
    faults = rate.faults + 1
    # A recovery that could not be timed counts as an average one, and so leaves the mean unchanged.
    last_s = rate.recovery_s
    if round.times.fault is not None and not round.times.untimed:
        last_s = job.now - round.times.fault
    recovery_s = rate.recovery_s + (last_s - rate.recovery_s) / faults
    rate = replace(rate, faults=faults, worked_s=rate.worked_s + round.times.ran_s, recovery_s=recovery_s)
    if round.rescue.is_sufficient:
        rate = replace(rate, rescued=rate.rescued + 1)
    elif round.has_lost_memory():
        rate = replace(rate, memory_losses=rate.memory_losses + 1)
    job.fault_rate = rate


def note_failover(job: JobState) -> None:
    """After a failover, add the current round's run time so far, which the previous controller's clock measured."""
    since = job.round.times.runs_since
    _add_run_time(job, since, job.before)
    if since is not None:
        standby_history.note_run_time(job, max(job.before - since, 0.0))


def _add_run_time(job: JobState, since: float | None, until: float) -> None:
    if since is not None:
        worked_s = job.fault_rate.worked_s + max(until - since, 0.0)
        job.fault_rate = replace(job.fault_rate, worked_s=worked_s)
