"""Estimates how long an orderly stop needs, and warns if `preempt_time` is shorter.

Rules:
1. A stop needs the rest of a step and one checkpoint. An attempt that has not saved yet uses the previous one's value.
2. Without any measurement, the stop begins `save_timeout` before the time limit, but at most a fifth of the allocation.
   That does not apply if the user has set `preempt_time`, if the remaining steps fit, or before the first step.
3. A stop that does not finish its checkpoint doubles the time for the next attempt's, and rule 2 then applies even if
   `preempt_time` is set or the steps fit. That is recorded while the save runs, because Slurm may kill the job.
4. If the framework writes the checkpoint of a stop, perdure's standby checkpoints do not show how long that takes.
"""

import math
from typing import NamedTuple

from .....protocol.checkpoints import SaveReport
from .....protocol.log_events.checkpoints import PreemptTimeEvent
from .....protocol.settings import KNOBS
from ...state.job_state import JobState
from ...state.phase import ENDING
from . import outcomes, speeds

MARGIN = 1.5
"""Safety factor, because only the mean step time is known and disks are busier at preemption."""
PROJECTED_SHARE = 0.1
"""A write's duration is projected once this fraction of it is done. Its first bytes may be far slower than the rest."""
UNMEASURED_SHARE = 0.2
"""The largest part of an allocation that is set aside for a checkpoint of unknown duration."""
UNFINISHED_FACTOR = 2.0
"""How much longer than an unfinished stop the next one may take."""


class Pace(NamedTuple):
    """The latest step of the current round or -1, and the time per step. Only the controller's monitor sees pings."""

    step: int
    step_s: float | None


def save_s(job: JobState) -> float:
    """Return the time from the call of `save` until the checkpoint is stored, or 0 if it is unknown."""
    return max((job.speeds.projected_s, job.speeds.own_checkpoint_s, *job.speeds.stored_s))


def needed_s(job: JobState) -> float:
    """Return how long before a deadline the job must begin to stop, or 0 if nothing has been measured."""
    return max(_estimate_s(job), job.speeds.unfinished_stop_s)


def _estimate_s(job: JobState) -> float:
    step_s = speeds.step_s(job)
    if step_s is None and save_s(job):  # a framework's own saves do not show the time per step
        step_s = job.risk.latest.step_s
    return max(MARGIN * ((step_s or 0.0) + save_s(job)), job.speeds.inherited_stop_s)


def before_limit_s(job: JobState, total_s: float, left_s: float, pace: Pace | None) -> float:
    """Return how long before its time limit the job must begin to stop, apart from `preempt_time`.

    total_s, left_s: the time from the attempt's start until the limit, and from now.
    pace: None until the attempt has reported a step.
    """
    lead_s = needed_s(job)
    pending = job.pending_save
    if pending is not None and not pending.is_stalled:
        running_s = total_s - left_s - job.speeds.pending_since_s
        lead_s = max(lead_s, MARGIN * running_s)
    if _allows_for_unknown_save(job, left_s, pace):
        lead_s = max(lead_s, min(job.settings.save_timeout, UNMEASURED_SHARE * total_s))
    return lead_s


def _allows_for_unknown_save(job: JobState, left_s: float, pace: Pace | None) -> bool:
    """Whether rule 2 applies."""
    if job.speeds.is_measured or not job.tracks_checkpoints:
        return False
    if pace is None and _reports_steps(job):
        return False  # there is nothing to save yet, and the first step may still come in time
    if job.speeds.unfinished_stop_s:
        return True
    return not is_preempt_time_given(job) and not _remaining_steps_fit(job, left_s, pace)


def _reports_steps(job: JobState) -> bool:
    """Whether the job would have heard of a step. A hand-written loop need not ping."""
    if not job.round.assignments:
        return True
    return bool(job.round.assignments[0].agent.framework) or job.script.phase.round >= 0


def _remaining_steps_fit(job: JobState, left_s: float, pace: Pace | None) -> bool:
    plan = job.script.plan
    if pace is None or pace.step_s is None or pace.step < 0 or plan.round != job.round.index:
        return False
    return max(plan.last_step - pace.step, 0) * pace.step_s <= left_s - job.settings.preempt_time


def is_preempt_time_given(job: JobState) -> bool:
    return "preempt_time" in job.sources or job.settings.preempt_time != KNOBS["preempt_time"].default


def follow_stop(job: JobState) -> None:
    """Apply rule 3 to the job's stop request."""
    stop = job.stop
    measured = job.speeds
    stop.has_begun_save = stop.has_begun_save or _is_saving(job)
    if stop.has_stored_step or not stop.has_begun_save:
        return
    taken_s = job.now - stop.began
    last_step = job.round.rescue.step if job.round.rescue.step > 0 else stop.step
    if last_step > 0 and outcomes.is_stored(job, last_step):
        stop.has_stored_step = True
        if measured.unfinished_stop_s:  # the estimate has been too short, so it must not take over again
            measured.next_unfinished_stop_s = MARGIN * taken_s
        else:
            measured.next_unfinished_stop_s = 0.0
        return
    allowed_s = stop.until - stop.began
    if job.phase in ENDING and taken_s < allowed_s / 2:  # an error or a second signal has ended it, not its deadline
        allowed_s = 0.0
    measured.next_unfinished_stop_s = max(measured.unfinished_stop_s, UNFINISHED_FACTOR * allowed_s)


def _is_saving(job: JobState) -> bool:
    if job.pending_save is not None or job.round.transfers.writes:
        return True
    # Other frameworks report a save only when it is over.
    return job.stop.step > 0 and _framework_saves(job)


def _framework_saves(job: JobState) -> bool:
    """Whether the script's framework, and not perdure, writes the checkpoint of a stop."""
    return job.command_limits.saves_itself or job.script.own_saves_round >= job.budget.first_round


def note_projection(job: JobState, report: SaveReport, write_s: float) -> None:
    """Record that the unfinished checkpoint of `report` will take `write_s` on the tier that stores it."""
    if report.nbytes >= PROJECTED_SHARE * report.total_bytes or report.write_s >= job.settings.lead_s / 2:
        # The time before the write began, such as the wait behind other shards, counts too.
        job.speeds.projected_s = report.seconds - report.write_s + write_s
        job.speeds.is_measured = job.speeds.is_measured or not _framework_saves(job)
        job.speeds.next_stop_s = _estimate_s(job)


def note_own_checkpoint(job: JobState, seconds: float) -> None:
    """Like `note_stored`, for a checkpoint that perdure has written."""
    if _framework_saves(job):
        job.speeds.own_checkpoint_s = seconds
        job.speeds.projected_s = 0.0
        job.speeds.next_stop_s = _estimate_s(job)
    else:
        note_stored(job, seconds)


def note_stored(job: JobState, seconds: float) -> None:
    """Record that a checkpoint was stored `seconds` after its `save`, and warn once if a preemption allows less."""
    speeds.note_stored(job, seconds)
    job.speeds.is_measured = True
    job.speeds.next_stop_s = _estimate_s(job)
    settings = job.settings
    step_s = job.speeds.step_s.get(job.completed)
    if job.saves.lead_time_logged or step_s is None or step_s + seconds <= settings.lead_s:
        return
    job.saves.lead_time_logged = True
    taken = f"a step takes {step_s:.1f} s and a checkpoint {seconds:.1f} s"
    advised = math.ceil((step_s + seconds) * MARGIN / 10) * 10
    text = f"{taken}: with preempt_time={settings.preempt_time:g} a preempted job loses its last steps"
    job.log(PreemptTimeEvent(f"{text}; set it to {advised}, if the scheduler allows that", level="warning"))
