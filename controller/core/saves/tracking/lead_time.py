"""Estimates how long an orderly stop needs, and warns if `preempt_time` is shorter.

A stop needs the rest of a step and one checkpoint. An attempt that has not saved yet uses the previous attempt's value.
"""

import math

from .....protocol.checkpoints import SaveReport
from .....protocol.log_events.checkpoints import PreemptTimeEvent
from ...state.job_state import JobState
from . import speeds

MARGIN = 1.5
"""Safety factor, because only the mean step time is known and disks are busier at preemption."""
PROJECTED_SHARE = 0.1
"""A write's duration is projected once this fraction of it is done. Its first bytes may be far slower than the rest."""


def save_s(job: JobState) -> float:
    """Return the time from the call of `save` until the checkpoint is stored, or 0 if it is unknown."""
    return max((job.speeds.projected_s, *job.speeds.stored_s))


def needed_s(job: JobState) -> float:
    """Return how long before a deadline the job must begin to stop, or 0 if nothing has been measured."""
    return max(MARGIN * ((speeds.step_s(job) or 0.0) + save_s(job)), job.speeds.inherited_stop_s)


def note_projection(job: JobState, report: SaveReport, write_s: float) -> None:
    """Record that the unfinished checkpoint of `report` will take `write_s` on the tier that stores it."""
    if report.nbytes >= PROJECTED_SHARE * report.total_bytes or report.write_s >= job.settings.lead_s / 2:
        # The time before the write began, such as the wait behind other shards, counts too.
        job.speeds.projected_s = report.seconds - report.write_s + write_s
        _update_carryover(job)


def note_stored(job: JobState, seconds: float) -> None:
    """Record that a checkpoint was stored `seconds` after its `save`, and warn once if a preemption allows less."""
    speeds.note_stored(job, seconds)
    _update_carryover(job)
    settings = job.settings
    step_s = job.speeds.step_s.get(job.completed)
    if job.saves.lead_time_logged or step_s is None or step_s + seconds <= settings.lead_s:
        return
    job.saves.lead_time_logged = True
    taken = f"a step takes {step_s:.1f} s and a checkpoint {seconds:.1f} s"
    advised = math.ceil((step_s + seconds) * MARGIN / 10) * 10
    text = f"{taken}: with preempt_time={settings.preempt_time:g} a preempted job loses its last steps"
    job.log(PreemptTimeEvent(f"{text}; set it to {advised}, if the scheduler allows that", level="warning"))


def _update_carryover(job: JobState) -> None:
    # The next attempt allows `preempt_time` anyway, so only a longer time is worth passing on.
    job.speeds.next_stop_s = needed_s(job) if needed_s(job) > job.settings.preempt_time else 0.0
