"""Keeps the fault rate and the cost of a copy, from which the ranks derive all automatic intervals.

Both are part of the training's record, because most faults of a job with a time limit are the first of their attempt.
The record changes at the first measurement, at each fault, and at the end.
"""

from msgspec.structs import replace

from .....protocol.reports.standby import FaultRate, StandbyCost, StandbyHistory
from ...state.job_state import JobState
from ...state.script_errors import is_own_error


def for_ranks(job: JobState) -> StandbyHistory | None:
    """Return what the training has learned, or None if no interval needs that."""
    history = _current(job)
    if not _is_needed(job, history):
        return None
    if history.function != job.completed:
        return replace(history, cost=None)
    return history


def at_end(job: JobState) -> StandbyHistory | None:
    """Return the history that an ending job leaves to the next attempt."""
    history = _current(job)
    if not _is_needed(job, history):
        return None
    if job.speeds.counted_round == job.round.index:
        return history
    return history.plus(FaultRate(worked_s=job.speeds.last_round_s))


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
    added = FaultRate(worked_s=job.round_run_s)
    # The user will fix such an error, so it says nothing about the faults to come.
    if round.faults.reports and not is_own_error(round.faults.attribute().cause.fault):
        added = replace(added, faults=1)
        if not round.rescue.is_sufficient:
            has_lost_memory = round.has_lost_memory()
            added = replace(added, needing=int(not has_lost_memory), memory_losses=int(has_lost_memory))
    job.speeds.standbys = _current(job).plus(added)
    if added.faults:
        _store(job)


def note_failover(job: JobState, runs_since: float) -> None:
    """After a failover, add the current round's run time so far, which the previous controller's clock measured."""
    job.speeds.standbys = _current(job).plus(FaultRate(worked_s=max(job.before - runs_since, 0.0)))


def _is_needed(job: JobState, history: StandbyHistory) -> bool:
    return history.is_used or "auto" in (job.settings.save_interval, job.settings.non_persistent_save_interval)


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
    if record is not None and _is_needed(job, history):
        job.training.revise(record, standbys=history)
        job.touch_all()
