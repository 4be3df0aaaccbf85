"""Limits the requeues of a job whose attempts store no new step, because each would repeat the work of the last.

Rules:
1. An attempt without a new stored step counts as a retry if it has reached its time limit, or if it is stopped for a
   requeue while the framework's saves fail. A preemption never counts, and a new stored step resets the count.
2. `num_job_retries_on_failure` limits such attempts in a row, and the last one ends with NOT_STORED. They are counted
   apart from requeues for failures, for which a higher step is progress even if it is not stored.
3. `JobState.past` counts an attempt from the beginning of its stop, because Slurm may kill it before its end.
4. An attempt that is killed cannot apply the limit. Nor can one whose agents exit before Slurm has named the cause of
   the stop, or before its last commit is over. The next attempt then ends before it trains, unless a person has
   started it, who may have raised the time limit.
"""

from .....protocol.exit_codes import ExitCode
from .....protocol.host.text import counted
from ...saves import orders
from ...saves.tracking import outcomes
from ...state.job_state import JobState

ADVICE = "give the job more time for its start, a step and a checkpoint, or raise preempt_time"


def judge_stop(job: JobState) -> bool:
    """Count this attempt, and apply the limit once, before any agent exits."""
    retries = job.retries
    if retries.has_judged_stop or not job.has_dismissed_agents:
        return False
    retries.has_judged_stop = True
    stop = job.stop
    if stop.request is None or job.code != ExitCode.REQUEUE or retries.has_stored:
        return False
    if stop.awaits_cause or stop.is_preemption:
        return False
    error = outcomes.current(job).framework_error
    retries.has_failed_to_store = bool(error) and job.settings.require_stored
    if not job.is_unstored_attempt or orders.is_committing(job):
        return False
    why = error or ADVICE
    limit = job.settings.num_job_retries_on_failure
    count = retries.unstored_before + 1
    if limit is not None and count > limit:
        text = f"the work is not stored ({job.reason}): {why}; not requeuing: {_describe(count, limit)}"
        job.override_end(ExitCode.NOT_STORED, text)
        return True
    retry = f"retry {count}" if limit is None else f"retry {count} of {limit}"
    text = f"{job.reason}; this attempt has stored no new step: {retry} (num_job_retries_on_failure); {why}"
    job.override_end(job.code, text, level="warning")
    return True


def end_if_limit_was_passed(job: JobState) -> bool:
    """Apply rule 4. Return whether the job ends."""
    limit = job.settings.num_job_retries_on_failure
    count = job.retries.unstored_before
    if limit is None or count <= limit or not job.is_requeued:
        return False
    return job.end(ExitCode.NOT_STORED, f"not trying again: {_describe(count, limit)}; {ADVICE}, and start it again")


def _describe(count: int, limit: int) -> str:
    return f"{counted(count, 'attempt')} in a row stored no new step (num_job_retries_on_failure={limit})"
