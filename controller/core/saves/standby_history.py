"""Keeps the fault rate and the cost from which the ranks derive `standby_interval = auto`.

Both are part of the training's record, because most faults of a job with a time limit are the first of their attempt.
The record changes at the first measurement, at each fault, and at the end. The other intervals use `fault_rate.py`.
"""

from msgspec.structs import replace

from ....protocol.reports.standby import StandbyCost, StandbyFaults, StandbyHistory
from ..state.job_state import JobState
from ..state.script_errors import is_own_error


def for_ranks(job: JobState) -> StandbyHistory | None:
    """Return what the training has learned, or None if it has never kept a standby checkpoint."""
    history = _current(job)
    if not history.is_used:
        return None
    if history.function != job.completed:
        return replace(history, cost=None)
    return history


def at_end(job: JobState) -> StandbyHistory | None:
    """Return the history that an ending job leaves to the next attempt."""
    history = _current(job)
    if not history.is_used:
        return None
    if job.speeds.counted_round == job.round.index:
        return history
    return history.plus(StandbyFaults(worked_s=job.speeds.last_round_s))


def note_cost(job: JobState, cost: StandbyCost) -> None:
    earlier = _current(job)
    function = job.function_of(job.save_id(0))
    job.speeds.standbys = replace(earlier, is_used=True, function=function, cost=cost)
    was_measured = earlier.cost is not None and earlier.cost.stall_s > 0
    if cost.stall_s and not was_measured:
        _store(job)


def note_round(job: JobState) -> None:
    """Add the round that has just ended, once."""
    round = job.round
    if not round.assignments or job.speeds.counted_round == round.index:
        return
    job.speeds.counted_round = round.index
    added = StandbyFaults(worked_s=job.round_run_s)
    # The user will fix such an error, so it says nothing about the faults to come.
    if round.faults.findings and not is_own_error(round.faults.attribute().cause.fault):
        added = replace(added, faults=1)
        if not round.rescue.is_sufficient and not round.has_lost_memory():
            added = replace(added, needing=1)
    job.speeds.standbys = _current(job).plus(added)
    if added.faults:
        _store(job)


def note_run_time(job: JobState, seconds: float) -> None:
    job.speeds.standbys = _current(job).plus(StandbyFaults(worked_s=seconds))


def _current(job: JobState) -> StandbyHistory:
    history = job.speeds.standbys
    if history is None and job.training.record is not None:
        history = job.training.record.standbys
    if history is None:
        return StandbyHistory(job.round.size)
    return history.for_world(job.round.size)


def _store(job: JobState) -> None:
    record = job.training.record
    history = _current(job)
    if record is not None and history.is_used:
        job.training.revise(record, standbys=history)
        job.touch_all()
