"""Names the cause of a stop that a signal has requested under Slurm: a preemption, the time limit or `scancel`.

Slurm sends the same signals for all of them, so the controller asks it. The answer decides only whether the attempt
may count as a retry (`policies/retries/unstored_attempts.py`).

Rules:
1. The controller asks once for each exit code, however many processes have got the signal.
2. The ranks stop and save meanwhile. Only the stop's first log lines and the job's exit status wait for the answer, or
   for the report that Slurm is slow (`controller/slurm_inquiry.py`). A late answer gets a line of its own. Until then,
   a further request still counts, as it does while the ranks stop.
3. Without evidence, the reason names only the signal.
"""

from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.job import StoppingEvent, StopStepEvent
from .....protocol.reports.slurm_job import TIME_LIMIT, UNEXPLAINED, SlurmJobState
from ...state.commands import AskSlurm
from ...state.events import CLOCK, SlurmAnswered
from ...state.job_state import JobState
from ...state.wording import NEAR_TIME_LIMIT

EARLY_S = 60.0
"""Slurm sends the signal of `--signal` up to this much earlier than it was asked to."""
WARNING_S = 1800.0
WARNING_SHARE = 0.25
"""Slurm does not report the time in a user's own `--signal`. SIGUSR1 counts as that warning within WARNING_S of the
limit, or within this share of a shorter job. SIGTERM may be anything, so it counts only within `preempt_time`."""

PREEMPTED = "Slurm has preempted the job"
AT_TIME_LIMIT = "the job has reached its time limit"
CANCELLED = "the job was cancelled, as by scancel"

_SLURMS_CODES = (ExitCode.TERMINATED, ExitCode.REQUEUE)
"""The exit codes for the signals that Slurm sends by itself."""


def ask(job: JobState) -> None:
    """Ask Slurm about the job's current stop request, if a signal of Slurm may have caused it."""
    stop = job.stop
    request = stop.request
    assert request is not None, "a planned restart has no outside cause"
    stop.cause = None
    is_signal = request.is_external and request.agent != CLOCK
    if not is_signal:  # a signal after the clock's request may be Slurm's at the same limit
        job.is_at_time_limit = request.agent == CLOCK and request.code == ExitCode.REQUEUE
    if job.is_in_slurm and is_signal and request.code in _SLURMS_CODES:
        stop.awaits_cause = True
        job.commands.append(AskSlurm(request.code))
    else:
        stop_waiting(job)


def reason(job: JobState) -> str:
    """Return the reason for the stop: `Slurm has preempted the job (SIGTERM to agent n0)`."""
    stop = job.stop
    assert stop.request is not None, "a planned restart has no outside cause"
    if stop.cause is None:
        return stop.request.reason
    return f"{stop.cause} ({stop.request.reason})"


def announce(job: JobState, effect: str) -> None:
    """Log that the stop has begun, as soon as its cause is known. effect: what the ranks do now"""
    job.stop.held_effect = effect
    if not job.stop.awaits_cause:
        stop_waiting(job)


def log_step(job: JobState, line: StopStepEvent) -> None:
    """Log the step after which the ranks stop, but not before the stop itself."""
    if job.stop.held_effect is None:
        job.log(line)
    else:
        job.stop.held_step = line


def stop_waiting(job: JobState) -> None:
    """Log the lines that have waited for the cause."""
    stop = job.stop
    stop.awaits_cause = False
    if stop.held_effect is not None:
        job.log(StoppingEvent(f"{reason(job)}: {stop.held_effect}"))
    if stop.held_step is not None:
        job.log(stop.held_step)
    stop.held_effect = None
    stop.held_step = None


def record(job: JobState, answer: SlurmAnswered) -> None:
    """Record the cause that Slurm's answer shows, and log it."""
    stop = job.stop
    cause = _cause(job, answer)
    is_new = cause not in (None, stop.cause)
    if is_new:
        stop.cause = cause
        stop.is_preemption = cause == PREEMPTED
        job.editions.ends_with_attempt |= cause == CANCELLED
        job.is_at_time_limit = cause in (NEAR_TIME_LIMIT, AT_TIME_LIMIT)
    if is_new and stop.held_effect is None:
        job.log(StoppingEvent(reason(job)))
    stop_waiting(job)


def _cause(job: JobState, answer: SlurmAnswered) -> str | None:
    if answer.job is not None:
        return _cause_in_slurm(job, answer.code, answer.job)
    # The end of the allocation is also known without `squeue`. Before that end, SIGTERM may be anything.
    if job.ends_at is None:
        return None
    if answer.code != ExitCode.REQUEUE:
        return AT_TIME_LIMIT if job.now >= job.ends_at else None
    if _is_near_limit(job, answer.code, job.ends_at - job.now):
        return NEAR_TIME_LIMIT
    return None


def _cause_in_slurm(job: JobState, code: int, slurm: SlurmJobState) -> str | None:
    if slurm.is_preempted:
        return PREEMPTED
    if slurm.reason == TIME_LIMIT or slurm.state == "TIMEOUT":
        return AT_TIME_LIMIT
    if slurm.is_requeued:
        return "Slurm has requeued the job"
    if slurm.state == "RUNNING":
        is_near = slurm.left_s is not None and _is_near_limit(job, code, slurm.left_s)
        return NEAR_TIME_LIMIT if is_near else None
    if slurm.state not in ("COMPLETING", "CANCELLED"):
        return None
    if slurm.reason != UNEXPLAINED:
        return f"Slurm has ended the job with the reason {slurm.reason}"
    # Slurm reports the same if the batch script has exited with 0 while its step was running.
    return CANCELLED


def _is_near_limit(job: JobState, code: int, left_s: float) -> bool:
    """Whether a signal that arrives `left_s` before the end of the allocation is Slurm's warning of that end."""
    warning_s = job.settings.preempt_time
    if code == ExitCode.REQUEUE:
        total_s = job.now - job.began + left_s
        warning_s = max(warning_s, min(WARNING_S, WARNING_SHARE * total_s))
    return left_s <= warning_s + EARLY_S
