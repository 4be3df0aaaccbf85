"""Adapts the deadline of an orderly stop to slow storage.

Rules:
1. While the stop's checkpoints advance, its deadline limits the time without progress.
2. That never goes beyond the end of the allocation, less the time that the job needs to exit.
3. A total that the user has set stays one: `save_timeout` for a planned restart, and `preempt_time` for a stop. Only a
   requeue may use the time up to a known end in any case, because `preempt_time` is then an estimate of that end.
4. After a scheduler's warning without a known end, `preempt_time` is a total, because a killed job is not requeued.
5. Older periodic checkpoints are cancelled if the last one can meet the deadline only without them.
6. A wait for unreachable agents pauses the deadline, within the limits of rules 2 to 4. Within the same limits, a
   failover leaves a stop at least its usual time, because the new controller has yet to see the checkpoints advance.
"""

from math import inf

from .....protocol.checkpoints import SaveId
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.checkpoints import SaveReplacedEvent
from .....protocol.log_events.job import StopWaitsEvent
from .....protocol.progress import LONGEST_S
from .....protocol.settings import LEAVE_SHARE
from ...saves import orders
from ...saves.tracking import cancellation, lead_time, outcomes, progress, speeds
from ...state.events import CLOCK, AllocationEnds
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, JobPhase, Timer

TIGHT_SHARE = 0.8
"""Writes that would use more than this fraction of the remaining time leave too little for the commit."""
LAST_MOMENT_S = 3.0
"""An attempt that still runs this near the end of its allocation has reached its time limit."""


def timer_of(job: JobState) -> Timer:
    """Return the timer of the stop's deadline. Carried writes keep that deadline in force while the job is ending."""
    is_ending = job.phase is JobPhase.STOPPING and job.stop.request is not None
    return Timer.STOP if is_ending and job.saves.carried else Timer.GRACE


def on_allocation_end(job: JobState, event: AllocationEnds) -> None:
    job.ends_at = None if event.left_s is None else job.now + event.left_s
    if job.stop.request is None:  # a short allocation gets no stop request, and may end without a signal
        job.is_at_time_limit = event.left_s is not None and event.left_s <= LAST_MOMENT_S
    timer = timer_of(job)
    if timer in job.timers and _latest(job) < job.stop.until:  # a preemption has moved the end forward
        job.stop.until = _latest(job)
        job.timers[timer] = min(job.timers[timer], job.stop.until)


def _uses_allocation(job: JobState) -> bool:
    """Whether the stop may use the time up to the known end of the allocation."""
    request = job.stop.request
    is_requeue = request is not None and request.code == ExitCode.REQUEUE
    return is_requeue and job.ends_at is not None and job.settings.preempt_time > 0


def _latest(job: JobState) -> float:
    """Return the time beyond which no progress extends the stop."""
    settings = job.settings
    stop = job.stop
    request = stop.request
    if request is None:
        return stop.began + settings.save_timeout if settings.save_is_total else inf
    total = stop.began + settings.lead_s
    is_set = lead_time.is_preempt_time_given(job)
    if not _uses_allocation(job) and (is_set or (request.is_external and request.code == ExitCode.REQUEUE)):
        return total
    if job.ends_at is None:
        return inf
    exit_s = (1 - LEAVE_SHARE) * settings.preempt_time
    return max(total, job.ends_at - exit_s)


def begin(job: JobState, lead_s: float) -> float:
    """Start the time of a stop, and return its initial limit. `lead_s` is the limit that the settings give it."""
    stop = job.stop
    stop.began = job.now
    stop.advanced_at = None
    stop.advancing = set()
    limit_s = lead_s
    if _uses_allocation(job):
        wanted_s = lead_time.needed_s(job)
        if stop.request is not None and stop.request.agent == CLOCK:
            wanted_s = inf  # the clock has chosen this moment so that the stop may take the rest of the allocation
        limit_s = max(lead_s, min(wanted_s, _latest(job) - job.now))
    stop.until = job.now + limit_s
    stop.is_extended = limit_s > lead_s
    return limit_s


def limit_pause(job: JobState) -> None:
    """Apply rule 6 to a stop whose timer may have been postponed, like all timers during a wait for agents."""
    timer = timer_of(job)
    if timer not in job.timers:
        return
    job.timers[timer] = min(job.timers[timer], _latest(job))
    if timer is Timer.GRACE and not job.awaits_reconnection:
        job.stop.until = max(job.stop.until, job.timers[timer])


def on_failover(job: JobState, shift_s: float) -> None:
    """Apply rule 6 to a new controller, whose clock is `shift_s` ahead of its predecessor's."""
    stop = job.stop
    if job.ends_at is not None:
        job.ends_at += shift_s
    if stop.request is None:
        return
    stop.began += shift_s
    stop.advanced_at = None
    stop.advancing = set()
    wanted = max(stop.until + shift_s, job.now + job.settings.lead_s)
    stop.until = min(wanted, _latest(job))


def remaining_s(job: JobState) -> float:
    """Return the time until the stop's current deadline."""
    return max(job.stop.until - job.now, 0.0)


def of_final_copy(job: JobState, advanced_at: float | None) -> float:
    """Return when a stop ends the final copy, which has last advanced at `advanced_at`."""
    settings = job.settings
    until = job.stop.until
    if advanced_at is not None:
        stall_s = max(settings.lead_s, 2 * LONGEST_S, 2 * progress.interval_s(job))
        until = max(until, advanced_at + stall_s)
    # The ranks are stopped during the copy, so it may use a part of the time that is reserved for that.
    exit_s = (1 - LEAVE_SHARE) * settings.preempt_time
    return min(until, _latest(job)) + exit_s / 2


def interrupt_after_s(job: JobState, limit_s: float) -> float:
    """Return how long ranks may continue their step before they are interrupted to save the previous one."""
    left_s = _latest(job) - job.now
    save_s = lead_time.save_s(job)
    # There is time to save the previous step, but not to finish this one first.
    if save_s <= left_s < save_s + job.speeds.step_s.get(job.completed, 0.0):
        return min(limit_s / 2, max(left_s - lead_time.MARGIN * save_s, 0.0))
    return limit_s / 2


def standby_after_s(job: JobState, limit_s: float) -> float:
    """Return how long ranks that allow no rescue may continue, before they write their standby checkpoint."""
    after_s = TIGHT_SHARE * limit_s - lead_time.save_s(job)
    return max(after_s, limit_s / 2)


def adapt(job: JobState) -> bool:
    """Extend an expired deadline, and make room for the last checkpoint. Runs before the rules of a stop."""
    stop = job.stop
    if stop.advanced_at is None:
        return False
    if job.now >= max(job.timers.get(timer_of(job), inf), stop.until):
        _extend(job, stop.advanced_at)
    if stop.request is not None and stop.step > 0 and job.phase in IN_THE_FUNCTION:
        _make_room(job)
    return False


def _extend(job: JobState, advanced_at: float) -> None:
    settings = job.settings
    stop = job.stop
    usual_s = settings.save_timeout
    if stop.request is not None:  # a limit below the interval of progress reports would expire between two of them
        usual_s = max(settings.lead_s, 2 * progress.interval_s(job))
    is_saving = job.round.transfers.writes or job.saves.carried or job.saves.copying or orders.is_committing(job)
    stall_s = usual_s
    if is_saving and _uses_allocation(job):
        stall_s = max(usual_s, settings.save_timeout)
    until = min(advanced_at + stall_s, job.now + usual_s, _latest(job))
    if until <= job.now:
        return
    if is_saving and not stop.is_extended:
        end = "" if _latest(job) == inf else f", for at most {_latest(job) - job.now:.0f} s until the allocation ends"
        job.log(StopWaitsEvent(f"a checkpoint is still being saved: waiting while it advances{end}"))
    stop.until = until
    stop.is_extended = True
    job.arm(timer_of(job), until - job.now)


def _make_room(job: JobState) -> None:
    """Cancel older periodic checkpoints if they would make the stop's checkpoint miss its deadline."""
    round = job.round
    stop = job.stop
    tier = outcomes.storing_tier(job)
    writes = {save: write for (save, on), write in round.transfers.writes.items() if on is tier}
    last = max(writes, default=SaveId(-1, 0, 0))
    older = [save for save in writes if save < last and writes[save].is_periodic]
    older = [save for save in older if save not in round.checkpoints.cancelled]
    if last.step < stop.step or not older or job.now < stop.review_at:
        return
    record = job.saves.records.get(last)
    # Until every rank has begun or written its shard, the last checkpoint is too uncertain to give up another for it.
    written = len(record.on[tier].digests) if record else 0
    if len(writes[last].shards) + written < round.size:
        return
    stop.review_at = job.now + progress.interval_s(job)
    left_s = _latest(job) - job.now
    alone_s = speeds.rest_s(job, (last, tier), alone=True)
    queued_s = speeds.rest_s(job, (last, tier))
    # Cancelling loses a checkpoint, so it must be known to be both sufficient and necessary.
    if alone_s is None or queued_s is None or alone_s > left_s or queued_s <= TIGHT_SHARE * left_s:
        return
    if queued_s <= left_s and queued_s - alone_s < (1 - TIGHT_SHARE) * left_s:
        return  # the older ones are nearly done, and are the fallback if the last one is late
    for save in older:
        text = f"cancelling {save}, so that the last checkpoint, {last}, fits into the remaining {left_s:.0f} s"
        job.log(SaveReplacedEvent(text, step=save.step))
        cancellation.cancel(job, save)
