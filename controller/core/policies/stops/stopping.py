"""Orderly stops: all ranks leave the training function after one agreed step.

This serves both requests to end the job and planned restarts (`phases/planned_restart.py`).

Rules:
1. If all ranks have entered the round, the first request holds them: no rank passes another step (`Round.should_stop`,
   `Checkpointer.due`), and each reports the last step that it has passed. Once all have replied, the highest reply is
   final, and the step after it is the first that no rank has passed. All ranks stop there and save that step.
   `parked_ranks.py` may lower it by one.
2. The round then completes as usual, and the job exits with the request's code.
3. `preempt_time` bounds the whole stop: the step, the checkpoint, its commit, and the rest of the script.
   `stop_deadline.py` extends it for slow storage. If no rank has ever checked whether to stop,
   `termination_grace_time` applies instead, and checkpoints in progress are waited for. The job ends at once after that
   time, after a fault that leaves nothing to save, or when the same requester asks again. No new round starts.
   A trainer with its own signal handler gets the signal, and the full time even if a rank fails.
4. Requests from several sources count as one, because a scheduler signals all processes within moments, and some of
   them twice. A request to end the job for good overrides a request to requeue it.
5. If the trainer marks its updates, a fault does not end the job before the survivors have saved the last finished step
   (`saves/after_fault/`). Ranks that have not begun their last checkpoint after half the time are interrupted for that,
   as soon as it can succeed (`stop_rescue.py`).
"""

from .....protocol.exit_codes import POLICY_CODES, ExitCode
from .....protocol.host.signals import REPEAT_WINDOW_S
from .....protocol.log_events.job import StopLateEvent, StopStepEvent, StopWaitsEvent
from .....protocol.messages.controller_agent import SlotPhase
from ...agents import links
from ...saves import last_step, orders
from ...saves.after_fault import carried_writes, costs, write_policy
from ...saves.tiers import shard_replication
from ...saves.tracking import lead_time, missed_saves, outcomes, progress
from ...state import wording
from ...state.events import CLOCK, SlurmAnswered, StopAsked
from ...state.job_state import STOP_GRACE_S, JobState
from ...state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ...state.roster import ALIVE, SlotRecord
from ...state.round import RoundState
from . import parked_ranks, stop_cause, stop_deadline

ASKED = "warning"
"""The log level of a requested stop, which is not an error but leaves the training incomplete."""

REPEATED = "the stop was requested again"


def on_request(job: JobState, event: StopAsked) -> None:
    """Begin to stop the job. A later request may change the exit code or, if it is a repeat, end the job at once."""
    stop = job.stop
    echo_s = 0.0 if event.code == ExitCode.INTERRUPTED else REPEAT_WINDOW_S  # a second Ctrl-C is never a duplicate
    at = job.now if event.at is None else event.at
    # An agent sends only one request, so a repeat from it is a resend after a failover.
    again = not event.agent and at - stop.reasons.setdefault(event.reason, at) >= echo_s
    if event.is_second:
        job.copy.refusal = REPEATED
    if stop.request is None:
        stop.request = event
        stop_cause.ask(job)
        stop_deadline.begin(job, lead_s(job))
        if job.phase is JobPhase.PLANNING:
            write_policy.carry_last_writes(job)
        # Ranks may have entered the round, and trained, while their agents could not report that.
        may_have_entered = job.round.times.entered is not None or job.awaits_reconnection
        if job.phase in IN_THE_FUNCTION and may_have_entered:
            _begin(job)
        elif job.phase is JobPhase.ABORTING and can_save_after_fault(job):
            start_deadline(job)
            job.touch_all()
        elif job.phase is JobPhase.RELEASED and _is_saving(job):
            start_deadline(job)
            _await_last_save(job)
        elif job.saves.carried:
            start_deadline(job)
            end(job)
        else:
            end(job)
    elif stop.request.code == ExitCode.REQUEUE != event.code:
        stop.request = event
        stop_cause.ask(job)
        if job.phase is JobPhase.STOPPING and job.code == ExitCode.REQUEUE:
            job.override_end(event.code, event.reason, level=ASKED)
    elif again:
        job.copy.refusal = REPEATED
        carried_writes.give_up_all(job, REPEATED)
        end(job)


def on_slurm_answer(job: JobState, answer: SlurmAnswered) -> None:
    """Add the cause of the stop to its reason, also if the job is already ending for that reason."""
    request = job.stop.request
    if request is None or request.code != answer.code or job.phase is JobPhase.ENDED:
        return
    before = _outcome(job)
    stop_cause.record(job, answer)
    after = _outcome(job)
    if after != before and (job.code, job.reason) == before:
        job.override_end(*after, level=job.level)


def _begin(job: JobState) -> None:
    # If no agent is connected, they were probably stopped first, and the requester waits for the exit status.
    links.limit_wait(job, lead_s(job) if job.roster.attached else job.settings.termination_grace_time)
    start_deadline(job)
    how = "get SIGTERM" if job.round.is_unmodified_script else "stop after the same step"
    if job.stop.request is not job.stop.asked:  # which the log has announced
        stop_cause.announce(job, f"all ranks {how}, within {_limit(job)}")
    job.touch_all()


def lead_s(job: JobState) -> float:
    """Return how many seconds the ranks have to stop after a stop request or for a planned restart."""
    settings = job.settings
    if job.stop.request is None:
        return settings.save_timeout  # a planned restart has no external deadline
    return settings.lead_s


def _limit(job: JobState) -> str:
    """Format the ranks' time to stop and its setting: `termination_grace_time` if no rank checks whether to stop."""
    settings = job.settings
    grace_s = settings.termination_grace_time
    is_unchecked = job.stop.step == 0 and not _has_any_rank_arrived(job)
    if settings.lead_s == grace_s or (is_unchecked and not (job.stop.saves_last or job.stop.own_handlers)):
        return f"{grace_s:g} s (termination_grace_time)"
    if job.stop.is_extended:
        return f"{job.stop.until - job.stop.began:.0f} s (preempt_time={settings.preempt_time:g}, extended to save)"
    return f"{settings.lead_s:g} s (preempt_time={settings.preempt_time:g})"


def _outcome(job: JobState) -> tuple[int, str]:
    """Return the stop's exit code and reason. A trainer's exit with one of `POLICY_CODES` overrides the code."""
    request = job.stop.request
    assert request is not None, "a planned restart does not end the job"
    reason = stop_cause.reason(job)
    is_duration_over = request.agent == CLOCK and request.code == ExitCode.COMPLETED
    if is_duration_over and job.stop.step > 0 and job.round.has_any_left():
        reason = f"{last_step.describe_stop(job, job.stop.step)}, because {reason}"
    if job.late_code in POLICY_CODES:
        return job.late_code, f"{reason}; a process exited with code {job.late_code} afterwards"
    return request.code, reason


def end(job: JobState) -> bool:
    """End the job for its stop request."""
    code, reason = _outcome(job)
    links.limit_wait(job, job.settings.termination_grace_time)
    is_storing = orders.is_committing(job) or bool(job.saves.carried)
    if code == ExitCode.COMPLETED and not is_storing:  # otherwise `ending.py` checks after the commit
        code, reason = last_step.checked_end(job, reason)
    ended = job.end(code, reason, level="error" if code == ExitCode.NOT_STORED else ASKED)
    if ended and job.saves.carried:
        job.arm(Timer.STOP, stop_deadline.remaining_s(job))
    elif ended and is_storing:
        job.arm(Timer.STOP, max(lead_s(job), job.settings.termination_grace_time + STOP_GRACE_S))
    return ended


def after_a_fault(job: JobState) -> bool:
    """End a stopping job after a fault, unless ranks' own signal handlers may still save, until `Timer.GRACE`."""
    if job.stop.own_handlers and job.roster.has_any(_is_working, job.round):
        return False
    return end(job)


def may_rescue(job: JobState) -> bool:
    """Whether a stopping job can still save its last finished step by interrupting the ranks."""
    return job.round.rescue.is_possible and not job.stop.own_handlers


def can_save_after_fault(job: JobState) -> bool:
    """Whether a stopping job has a reason to outlast a fault: a rescue, or a checkpoint that is being written."""
    if job.stop.own_handlers:
        return False
    if missed_saves.pending_steps(job):  # the other ranks list their shards of it only when they leave the round
        return True
    return may_rescue(job) or job.round.standbys.are_kept or costs.best_unfinished_write(job) is not None


def has_begun_last_save(job: JobState) -> bool:
    """Whether any rank has staged its shard of the step after which all ranks stop."""
    return 0 < job.stop.step <= max((-1, *job.round.checkpoints.shard_steps.values(), *progress.steps(job)))


def _is_working(record: SlotRecord, round: RoundState) -> bool:
    """Return whether the slot's process is in the training function of `round` and has not failed."""
    state = record.state
    is_inside = record.rank is not None and record.standing in ALIVE and state.round == round.index
    return is_inside and state.phase is SlotPhase.RUNNING and state.fault is None


def agree(job: JobState) -> bool:
    """Agree on the ranks' last step for an orderly stop, and enforce its deadline. Runs in every phase of the job."""
    stop = job.stop
    if stop.step < 0 and job.phase in IN_THE_FUNCTION and have_all_answered(job):
        _set_stop_step(job)
    if stop.request is not None:
        lead_time.follow_stop(job)
        stop_deadline.limit_pause(job)
    if job.phase in ENDING:
        return False
    parked_ranks.decide(job, lead_s(job))
    if stop.request is None:
        return False
    if job.is_due(Timer.GRACE):
        stop.last_saves = _unfinished_steps(job)
        # The timer fires early if no rank checks whether to stop. Checkpoints in progress still get the full time.
        if job.now < stop.until and _has_any_rank_arrived(job):
            job.arm(Timer.GRACE, stop.until - job.now)
            return False
        if job.now < stop.until and _is_saving(job):
            job.arm(Timer.GRACE, stop.until - job.now)
            _await_last_save(job)
            return False
        _log_late_ranks(job)
        return end(job)
    if stop.saves_last and not _is_saving(job):
        return end(job)
    return False


def _has_any_rank_arrived(job: JobState) -> bool:
    """Whether a rank has reached a stop of step 0. Its writer process reports the checkpoint only later."""
    states = (record.state for record in job.round.assignments.values())
    return any(state.round == job.round.index and state.awaits_stop >= 0 for state in states)


def _await_last_save(job: JobState) -> None:
    job.stop.saves_last = True
    job.log(StopWaitsEvent(f"a checkpoint is being saved: the job ends after it, within {_limit(job)}"))


def start_deadline(job: JobState) -> None:
    """Start the deadline of an orderly stop."""
    _arm_timers(job, stop_deadline.begin(job, lead_s(job)))


def resume_deadline(job: JobState) -> None:
    """Set the timers of an orderly stop after a failover. A planned restart gets its whole time again."""
    if job.stop.request is None:
        start_deadline(job)
    else:
        _arm_timers(job, stop_deadline.remaining_s(job))


def _arm_timers(job: JobState, limit: float) -> None:
    job.arm(stop_deadline.timer_of(job), limit)
    if job.stop.request is not None and job.phase is JobPhase.RUNNING and may_rescue(job):
        job.arm(Timer.RESCUE, stop_deadline.interrupt_after_s(job, limit))
    if job.stop.request is not None and job.phase is JobPhase.RUNNING and job.round.standbys.are_kept:
        job.arm(Timer.STANDBY, stop_deadline.standby_after_s(job, limit))


def _set_stop_step(job: JobState) -> None:
    """Set the step after which all ranks stop, now that each has reported the last step that it passed."""
    stop = job.stop
    assert stop.step < 0, "ranks act on the stop step as soon as they get it, so it is agreed only once"
    passed = [record.state.passed for record in job.round.assignments.values()]
    stop.step = max((step for step in passed if step is not None), default=-1) + 1
    # Whether that step will end with unused gradients, and so cannot be saved, is not known yet.
    text = f"all ranks stop after step {stop.step}, or as soon after it as their loop allows"
    if not stop.step and stop.own_handlers and stop.request is not None:
        text = f"the trainer's own signal handler gets the stop signal; ranks have {_limit(job)} to save and exit"
    elif not stop.step:  # step 0 means that no rank has checked yet, whatever step they are at
        text = "no rank has reached a step after which it can stop yet; each rank stops when it does"
        if stop.request is not None:
            grace_s = job.settings.termination_grace_time
            text = f"{text}, within {grace_s:g} s (termination_grace_time)"
            timer = Timer.RESCUE if Timer.RESCUE in job.timers else Timer.GRACE
            job.arm(timer, min(grace_s, stop_deadline.remaining_s(job)))
    stop_cause.log_step(job, StopStepEvent(text, step=stop.step))
    job.touch_all()


def have_all_answered(job: JobState) -> bool:
    """Whether every rank has answered an orderly stop with the last step that it passed."""
    return not job.roster.has_any(_owes_an_answer, job.round)


def unanswered(job: JobState) -> list[int]:
    """Return the ranks that have not answered an orderly stop with the last step that they passed."""
    return [rank for rank, record in job.round.assignments.items() if _owes_an_answer(record, job.round)]


def _is_saving(job: JobState) -> bool:
    """Whether a checkpoint that the orderly stop waits for is in progress."""
    if job.phase is JobPhase.RELEASED and (shard_replication.are_awaited(job) or outcomes.may_be_writing(job)):
        return True
    if job.phase is JobPhase.RELEASED and progress.steps(job):
        return True
    return bool(job.stop.last_saves & _unfinished_steps(job)) or orders.is_committing(job)


def _unfinished_steps(job: JobState) -> set[int]:
    return missed_saves.pending_steps(job) | progress.steps(job)


def _log_late_ranks(job: JobState) -> None:
    if job.phase is JobPhase.RELEASED:
        late = wording.missing(r for r in job.roster.slots() if r.standing in ALIVE)
        what = f"left the training code, but did not exit within {_limit(job)}: {late}"
        text = what if late else shard_replication.describe_late(job, _limit(job))
    else:
        text = f"did not leave the training code within {_limit(job)}: {wording.ranks(job.round.to_return)}"
    job.log(StopLateEvent(text, level="warning"))


def _owes_an_answer(record: SlotRecord, round: RoundState) -> bool:
    """Whether the slot has a rank that has not answered an orderly stop with the last step that it passed."""
    state = record.state
    # A reply to a stop that was called off is out of date, because the rank has trained on since.
    is_current = state.round == round.index and state.called_off == round.checkpoints.called_off
    return record.rank is not None and (not is_current or state.passed is None)
