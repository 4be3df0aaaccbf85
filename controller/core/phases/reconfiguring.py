"""Planned rounds: nothing has failed, and yet the next round is to have other seats, or other processes.

Rules:
1. `ask` is the way to one, for an operator's command as for a verdict of the job's own.
2. All ranks leave after a common step (`stopping.py`) and save it. The next round begins when what they have saved can
   be resumed from, so that no step is lost.
3. Where no rank ever asks whether to leave, the round ends right after its next complete save instead.
4. A function that is complete before is not run again.
5. A fault meanwhile ends the round as any other does. The round after it is the planned one all the same.
"""

from collections.abc import Collection

from ..agents import intake
from ..policies import stopping, stragglers
from ..policies.placement import CannotPlace, world_size
from ..saves import copies, orders
from ..state import wording
from ..state.job_state import JobState, StopState
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.roster import ALIVE, COMING, LeftOut, SlotRecord
from . import planning


def ask(
    job: JobState, why: str, out: Collection[SlotRecord] = (), *, dismisses: bool = False, renews: bool = False
) -> str:
    """Have another round follow. Returns why there can be none, and changes nothing then; empty if there will be one.

    why: for people: who wants it, and what for.
    out: slots that are seated no more from then on, with their nodes where `granularity` says so, since they are slow.
    dismisses: since they are to leave the job: their processes are ended once the round runs.
    renews: every process is replaced by a new one before.
    """
    # No set: in another process that has another order, and the journal must lead to the same decisions there.
    out = dict.fromkeys(each for record in out for each in job.taken_out_with(record))
    if refusal := _refusal(job, out):
        return refusal
    for record in out:
        if dismisses:
            job.roster.dismiss(record, why)
            job.touch(record.agent)
        else:
            record.left_out |= {LeftOut.SLOW}
    stop = job.stop
    stop.renews = stop.renews or renews
    if job.phase is JobPhase.FORMING:
        return ""
    if not stop.planned:
        stop.saved_before = job.round.checkpoints.saved_step
    stop.planned = f"{stop.planned}, {why}" if stop.planned else why
    if job.phase in IN_THE_FUNCTION:
        stopping.go_on(job)
        job.tell("planned", f"{why}: restarting after all ranks have stopped at the same step")
        job.touch_all()
    return ""


def _refusal(job: JobState, out: Collection[SlotRecord]) -> str:
    settings = job.settings
    if job.phase in ENDING or job.stop.request is not None:
        return "the job is already ending"
    if job.phase is JobPhase.RELEASED:
        return "the training function is complete"
    if job.round.is_plain:
        return "the script calls no resilient function, so its ranks cannot restart without losing work"
    if settings.max_iterations is not None and job.round.index + 1 >= settings.max_iterations:
        return f"round {job.round.index} is the last one (max_iterations={settings.max_iterations})"
    if not out:
        return ""
    try:
        size_without(job, out)
    except CannotPlace as error:
        gone = wording.listing(sorted(record.slot for record in out))
        return f"{error}; without {gone} (granularity={settings.granularity}) the job would end"
    return ""


def size_without(job: JobState, out: Collection[SlotRecord] = ()) -> int:
    """How many ranks the next round can have. Raises CannotPlace if they would be too few."""
    settings = job.settings
    there = [r for r in job.roster.slots() if r.standing in ALIVE | COMING and not r.suspect and r not in out]
    return world_size(len(there), settings.active_world_size, settings.min_world_size, settings.world_size_multiple_of)


def begin(job: JobState) -> bool:
    """All ranks have left, or need not be waited for: the round is over as soon as its last save has its final name, or
    its copies: a drained node may be switched off then."""
    round, stop = job.round, job.stop
    if orders.is_publishing(job) or (not round.to_return and copies.are_awaited(job) and job.depots.drained()):
        if Timer.GRACE in job.timers:
            return False
        job.tell("publish_late", copies.what_is_late(job, f"{stopping.lead_s(job):g} s (save_timeout)"), level="error")
    round.times.quiesced = job.now
    for timer in (Timer.GRACE, Timer.ENTRY, Timer.COMPLETION, Timer.LOCATE):
        job.timers.pop(timer, None)
    for record in round.seats.values():
        record.rank = None  # what becomes of its process now is no fault of this round
    text = f"round {round.index} is over" + (f": its ranks stopped after step {stop.step}" if stop.step else "")
    job.tell("left", text, step=stop.step)
    stragglers.conclude(job)
    planning.await_ranks(job)
    job.move(JobPhase.PLANNING)
    return True


def forget(job: JobState) -> None:
    """The function was complete before its ranks had to leave: another round would do its last steps again."""
    job.tell("planned", f"{job.stop.planned}: restart cancelled, because the training function is complete")
    job.stop = StopState()
    job.timers.pop(Timer.GRACE, None)


def a_save_will_do(job: JobState) -> bool:
    """No rank asks whether to leave, and there is a save since the round was planned: no more than what came after it
    is lost."""
    stop = job.stop
    if (
        not stop.planned
        or stop.request is not None
        or stop.step != 0
        or job.round.checkpoints.saved_step <= stop.saved_before
    ):
        return False
    is_copying = job.saves.copying or copies.may_follow(job)
    if is_copying and job.depots.drained() and not copies.one_is_through(job, stop.saved_before):
        return False
    return not orders.is_publishing(job) and begin(job)  # the next round could not resume from it before


def some_do_not_leave(job: JobState) -> bool:
    """The time to leave has passed."""
    round = job.round
    limit = f"{stopping.lead_s(job):g} s (save_timeout)"
    if job.stop.step < 0:  # the others wait for their answers
        intake.give_up(job, stopping.unheard(job), f"did not report its step within {limit}", kill=False)
        return True
    if len(round.to_return) < round.size:
        intake.give_up(job, round.to_return, f"did not stop within {limit} for a planned restart", kill=False)
        return True  # if all have left, their save has no final name yet, and is not waited for any longer
    text = f"no rank stopped within {limit}: training continues, and restarts when the ranks stop or a fault occurs"
    job.tell("planned", text, level="warning")
    return False
