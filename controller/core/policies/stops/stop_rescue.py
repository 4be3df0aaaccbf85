"""Decides when a stop interrupts the ranks to save their last finished step, because they are too slow to stop.

An interrupt ends the ranks' own way to a checkpoint. So the job interrupts them only for a rescue that can succeed,
which is not the case between an update and its step boundary, as in most evaluations.

Rules:
1. At `Timer.RESCUE` the controller asks all ranks which step they could save. From then on they report every change
   (`worker_runtime/rank/rescue/rescue_readiness.py`).
2. It interrupts them as soon as all have reported the same step. Until then they use the time that is left.
3. A rank that gives no answer at all, as when it waits for a collective with the GIL held, counts as agreeing once
   the time to answer is over. The abort may free it, or a replica may stand in.
4. Ranks that keep standby checkpoints are interrupted in any case, when only the time for that write is left.
"""

from .....protocol.log_events.job import StopWaitsEvent
from .....protocol.reports.rescue import answer_time_s
from ...saves import safety
from ...saves.trust import trust
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import Timer
from . import stopping


def _is_worth_trying(job: JobState) -> bool:
    return stopping.may_rescue(job) and not trust.may_be_corrupted(job) and not stopping.has_begun_last_save(job)


def on_timer(job: JobState) -> bool:
    """Ask the ranks which step they could save, or end the time for their first answer."""
    rescue = job.round.rescue
    if not _is_worth_trying(job):
        return False
    if not rescue.is_asked:
        rescue.is_asked = True
        job.arm(Timer.RESCUE, answer_time_s(job.settings.lead_s))
        job.touch_all()
        return False
    rescue.are_answers_due = True
    unable = rescue.ranks_by_step.get(-1)
    if unable:
        why = f"{wording.ranks(unable)} could not save a finished step now"
        job.log(StopWaitsEvent(f"the ranks are not interrupted, because {why}; they continue until the deadline"))
    return False


def is_time_to_interrupt(job: JobState) -> bool:
    """Whether all ranks can save the same finished step. Takes constant time until they can."""
    rescue = job.round.rescue
    # Step -1 stands for the ranks that cannot save any step.
    if len(rescue.ranks_by_step) != 1 or -1 in rescue.ranks_by_step:
        return False
    has_all_answers = len(rescue.step_of) == job.round.size
    return (has_all_answers or rescue.are_answers_due) and _is_worth_trying(job)


def needs_standby(job: JobState) -> bool:
    """Whether only a standby checkpoint can still store the steps since the last checkpoint."""
    stop = job.stop
    if stop.own_handlers or trust.may_be_corrupted(job):
        return False
    # The ranks may only be waiting for a write, which extends the deadline.
    if stopping.has_begun_last_save(job) or job.round.transfers.writes:
        return False
    stored_step = safety.usable_step(job, durable=job.settings.save is not None)
    return stop.step < 0 or stored_step < stop.step - 1
