"""All ranks leave the training function after one agreed step: since somebody asked for the end of the job, or for a
planned round (`planned.py`).

Rules:
1. While a round runs that all its ranks have entered, the first request holds it: from here on no rank passes a
   further step (`Round.should_stop`, `Checkpointer.due`), and each answers with the last one that it has passed. So the
   greatest answer is final when the last one is in, and the step after it is the first that no rank has passed: all
   leave there, and save it. `parking.py` may lower that step by one.
2. What is left is a round that completes as any other. The job then ends with the request's code.
3. `preempt_time` bounds all of it: the step, the save, its publishing, and the trainers' own code after the function.
   Where no rank has ever asked, none will leave: then `termination_grace_time` does, and what is being saved is
   awaited. Afterwards, at a fault, or when the same somebody asks again, the job ends at once. No further round is
   begun. A trainer with its own signal handler gets the signal, and the whole time even if a rank fails meanwhile.
4. Requests from several sides are one wish: a scheduler tells every process, within moments, and some of them twice.
   Who wants the job to end for good outranks who wants it to be queued again.
"""

from ....protocol.exit_codes import POLICY_CODES, ExitCode
from ....protocol.host.signals import ECHO_S
from ....protocol.messages.controller_agent import Stage
from ..agents import links
from ..saves import copies, orders, passing
from ..state import wording
from ..state.events import StopAsked
from ..state.job_state import STOP_GRACE_S, JobState
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.roster import ALIVE, SlotRecord
from ..state.round import RoundState
from . import parking

ASKED = "warning"
"""Level of an end that somebody asked for: it is no error, and yet the training is not complete."""


def asked(job: JobState, event: StopAsked) -> None:
    stop = job.stop
    echo_s = 0.0 if event.code == ExitCode.INTERRUPTED else ECHO_S  # nobody but a person presses Ctrl-C
    at = job.now if event.at is None else event.at
    # An agent asks once; what comes from it again is the same request, delivered to another controller.
    again = not event.agent and at - stop.reasons.setdefault(event.reason, at) >= echo_s
    if stop.request is None:
        stop.request = event
        if job.phase in IN_THE_FUNCTION and job.round.times.entered is not None:
            _begin(job, event)
        elif job.phase is JobPhase.RELEASED and copies.are_awaited(job):
            go_on(job)
            _await_last_save(job)
        else:
            end(job)
    elif stop.request.code == ExitCode.REQUEUE != event.code:
        stop.request = event
        if job.phase is JobPhase.STOPPING and job.code == ExitCode.REQUEUE:
            job.end_otherwise(event.code, event.reason, level=ASKED)
    elif again:
        end(job)


def _begin(job: JobState, request: StopAsked) -> None:
    # Where nobody is there, agents were probably ended first, and whoever asks waits for the verdict.
    links.hurry(job, lead_s(job) if job.roster.attached else job.settings.termination_grace_time)
    go_on(job)
    how = "get SIGTERM" if job.round.is_plain else "stop after the same step"
    job.tell("stopping", f"{request.reason}: all ranks {how}, within {_limit(job)}")
    job.touch_all()


def lead_s(job: JobState) -> float:
    """How long ranks have from the request on."""
    settings = job.settings
    if job.stop.request is None:
        return settings.save_timeout  # for a planned round: nobody is about to end the job
    return settings.lead_s


def _limit(job: JobState) -> str:
    """`lead_s` and the knob that it is from, for people; no rank has longer than its own grace if none asks."""
    settings, grace_s = job.settings, job.settings.termination_grace_time
    if settings.lead_s == grace_s or (job.stop.step == 0 and not (job.stop.saves_last or job.stop.own_handlers)):
        return f"{grace_s:g} s (termination_grace_time)"
    return f"{settings.lead_s:g} s (preempt_time={settings.preempt_time:g})"


def end(job: JobState) -> bool:
    """End the job as it was asked to; a trainer that left with a code of policy has the last word."""
    request = job.stop.request
    assert request is not None
    code, reason = request.code, request.reason
    if job.late_code in POLICY_CODES:
        code, reason = job.late_code, f"{reason}; a process exited with code {job.late_code} afterwards"
    links.hurry(job, job.settings.termination_grace_time)
    ended = job.end(code, reason, level=ASKED)
    if ended and orders.is_publishing(job):
        job.arm(Timer.STOP, max(lead_s(job), job.settings.termination_grace_time + STOP_GRACE_S))
    return ended


def after_a_fault(job: JobState) -> bool:
    """End the job, unless ranks with their own signal handler may still be saving. `Timer.GRACE` limits that wait."""
    return not (job.stop.own_handlers and job.roster.has_any(_is_working, job.round)) and end(job)


def _is_working(record: SlotRecord, round: RoundState) -> bool:
    """Return whether the slot's process is in the training function of `round` and has not failed."""
    state = record.state
    is_inside = record.rank is not None and record.standing in ALIVE and state.round == round.index
    return is_inside and state.stage is Stage.RUNNING and state.fault is None


def agree(job: JobState) -> bool:
    """The rule of all phases while ranks are to leave."""
    stop = job.stop
    if job.phase in ENDING:
        return False
    if stop.step < 0 and job.phase in IN_THE_FUNCTION and not job.roster.has_any(_owes_an_answer, job.round):
        _settle(job)
    parking.decide(job, lead_s(job))
    if stop.request is None:
        return False
    if job.is_due(Timer.GRACE):
        stop.last_saves = passing.steps_under_way(job)
        if job.now < stop.until and _is_saving(job):
            job.arm(Timer.GRACE, stop.until - job.now)
            _await_last_save(job)
            return False
        _tell_missing(job)
        return end(job)
    return stop.saves_last and not _is_saving(job) and end(job)


def _await_last_save(job: JobState) -> None:
    job.stop.saves_last = True
    job.tell("stop_waits", f"a checkpoint is being saved: the job ends after it, within {_limit(job)}")


def go_on(job: JobState) -> None:
    """The time for it begins, for another controller anew."""
    limit = lead_s(job)
    job.stop.until = job.now + limit
    job.arm(Timer.GRACE, limit)


def _settle(job: JobState) -> None:
    """All ranks have answered."""
    stop = job.stop
    passed = [record.state.passed for record in job.round.seats.values()]
    stop.step = max((step for step in passed if step is not None), default=-1) + 1
    text = f"all ranks stop after step {stop.step}"
    if not stop.step and stop.own_handlers and stop.request is not None:
        text = f"the trainer's own signal handler gets the stop signal; ranks have {_limit(job)} to save and exit"
    elif not stop.step:  # it counts the steps of which ranks have asked: it is not where they are
        text = "no rank has called `round.should_stop` or `checkpointer.due` yet; each rank stops when it does"
        if stop.request is not None:
            grace_s = job.settings.termination_grace_time
            text = f"{text}, within {grace_s:g} s (termination_grace_time)"
            job.arm(Timer.GRACE, min(grace_s, max(stop.until - job.now, 0.0)))
    job.tell("stop_step", text, step=stop.step)
    job.touch_all()


def unheard(job: JobState) -> list[int]:
    """The ranks that have not said which step they passed last."""
    return [rank for rank, record in job.round.seats.items() if _owes_an_answer(record, job.round)]


def _is_saving(job: JobState) -> bool:
    """Whether a save is under way that may still become the last one."""
    if job.phase is JobPhase.RELEASED and copies.are_awaited(job):
        return True
    return bool(job.stop.last_saves & passing.steps_under_way(job)) or orders.is_publishing(job)


def _tell_missing(job: JobState) -> None:
    if job.phase is JobPhase.RELEASED:
        late = wording.missing(r for r in job.roster.slots() if r.standing in ALIVE)
        what = f"left the training function, but did not exit within {_limit(job)}: {late}"
        text = what if late else copies.what_is_late(job, _limit(job))
    else:
        text = f"did not leave the training function within {_limit(job)}: {wording.ranks(job.round.to_return)}"
    job.tell("stop_late", text, level="warning")


def _owes_an_answer(record: SlotRecord, round: RoundState) -> bool:
    """Whether it has a seat, and has not said which step it passed last."""
    return record.rank is not None and (record.state.round != round.index or record.state.passed is None)
