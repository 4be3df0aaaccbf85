"""Recognises an error in the script's code, which `escalation.py` retries only once.

A TypeError or an AttributeError need not be such an error. On a bad mount, for example, a reader may return None. So
these two count only if all ranks raise them, and not in a loader.

An abort would interrupt the slower ranks just before they raise the same exception. So when one of the two recurs, the
abort waits until each rank has failed, or for OTHER_RANKS_S.
"""

from .....protocol.faults import ErrorOrigin, Fault
from ...state.blame import RootCause
from ...state.budget import SAME_FAILURE_LIMIT
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer
from ...state.script_errors import is_bug

OTHER_RANKS_S = 3.0

_DATA_DEPENDENT = frozenset({"TypeError", "AttributeError"})


def is_code_error(job: JobState, blame: RootCause) -> bool:
    """Whether the round has ended with an error that neither waiting nor another node can cure."""
    cause = blame.cause.fault
    if cause.origin is ErrorOrigin.END_OF_DATA:
        return True
    if cause.error not in _DATA_DEPENDENT:
        return is_bug(cause, repeated=False)
    alike = [report for report in blame.companions if report.fault.signature == cause.signature]
    return _depends_on_other_ranks(cause) and 1 + len(alike) == job.round.size


def awaits_other_ranks(job: JobState) -> bool:
    """Whether the abort of a failed round must wait, to learn whether all ranks raise the same exception."""
    reports = job.round.faults.reports
    streak = job.budget.streak
    if job.phase is not JobPhase.RUNNING or job.stop.holds or len(reports) >= job.round.size:
        return False
    first = next(iter(reports.values())).fault
    if not _depends_on_other_ranks(first) or not streak.is_continued_by(first):
        return False
    has_advanced = job.budget.has_progressed and not job.budget.repeats_bug(first)
    if has_advanced or streak.count >= SAME_FAILURE_LIMIT:
        return False
    return not job.has_waited(Timer.OTHER_RANKS, min(OTHER_RANKS_S, job.settings.barrier_timeout / 2))


def _depends_on_other_ranks(fault: Fault) -> bool:
    return fault.error in _DATA_DEPENDENT and is_bug(fault, repeated=False) and fault.origin is not ErrorOrigin.LOADER
