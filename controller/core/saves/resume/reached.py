"""Finds how far the training has come in all of its attempts, from their counts and from its checkpoints."""

from ...state.job_state import JobState
from ..safety import Loss, safe_step


def highest_step(job: JobState) -> int:
    """Return the highest step of the current resilient function that this attempt or an earlier one has reported."""
    steps = [job.budget.reached, job.round.resumed_step or -1, safe_step(job, Loss.JOB)]
    function, step = job.retries.earlier_progress
    if function == job.completed:
        steps.append(step)
    return max(steps)


def has_worked(job: JobState) -> bool:
    """Whether the training has finished steps. A loop reports step 0 before its first one."""
    return job.completed > 0 or job.retries.earlier_progress > (0, 0) or highest_step(job) > 0
