"""Warns of a launch that lacks the arguments of a reload, because its learning rate may go back."""

from ....protocol.log_events.faults import KeptCodeEvent
from .job_state import JobState


def warn_of_dropped(job: JobState, appended: str) -> None:
    """Log once that a person's launch does not get the arguments that an earlier job has `appended`."""
    if job.editions.has_warned_of_dropped:
        return
    job.editions.has_warned_of_dropped = True
    text = f"this launch takes only its own command line, without what a reload has appended ({appended})"
    fix = f"if it lacks those arguments, run {job.recommended('reload')} with them again"
    job.log(KeptCodeEvent(f"{text}; {fix}", level="warning"))
