"""Records how long the first steps of a training take, and limits a first step that has ended in a deadlock before.

A rescue makes such a step the first of the next round, whose timeout is long because it compiles. So it gets only
`soft_timeout` and FACTOR times the training's longest first step. See also `policies/retries/bad_steps.py`.
"""

from ....protocol.reports.round_progress import FirstStepTime
from ..state import failed_step
from ..state.job_state import JobState

FACTOR = 3


def on_time(job: JobState, event: FirstStepTime) -> None:
    training = job.training
    if event.seconds <= _longest_first_step_s(job):
        return
    training.longest_first_step_s = event.seconds
    if training.record is not None:
        training.revise(training.record, longest_first_step_s=event.seconds)
        job.touch_all()


def _longest_first_step_s(job: JobState) -> float:
    record = job.training.record
    return max(job.training.longest_first_step_s, record.longest_first_step_s if record else 0.0)


def limit_s(job: JobState) -> float:
    """Return what the round's first step gets on top of `soft_timeout`; 0 if it has its usual timeout."""
    deadlock = job.retries.deadlock
    if deadlock is None or not deadlock.limits_first_step:
        return 0.0
    if (deadlock.function, deadlock.after_step) != (job.completed, failed_step.resumed_step(job)):
        return 0.0
    return FACTOR * _longest_first_step_s(job)
