"""Calls off a planned restart that would lose steps, while the ranks still have their training state.

Rules:
1. A planned restart is *tentative* at first. An eviction, a stop request, a fault, or a rank that leaves the training
   function makes it final.
2. With its last step, each rank reports whether it can write checkpoints and whether the changed code compiles. An
   objection calls the restart off before a stop step is agreed, so no trainer has noticed anything.
3. A rank that has saved the stop step waits in `should_stop`. The restart is confirmed once that checkpoint is stored.
   A loop that saves only after `should_stop` cannot turn back, so it may stop only if checkpoints are not failing.
4. After a stop step is agreed, the restart is called off only while all ranks wait. Otherwise some ranks would save or
   return while others train on.
5. An operator's command receives the outcome. A reload that has not failed by then goes on in `reloading.py`.
6. No user has asked for a preventive move, so that is also called off if the loop may not save its last step.
7. `perdure stop` begins in the same way (`operator_stop.py`).
"""

from ....protocol.checkpoints import Tier
from ....protocol.exit_codes import ExitCode
from ....protocol.log_events.job import CalledOffEvent
from ..agents import sizing
from ..policies.moves import plans
from ..policies.nodes import move_conditions, move_outcome
from ..policies.processes import editions
from ..policies.stops import stopping
from ..saves.tracking import outcomes
from ..state import wording
from ..state.commands import Answer
from ..state.doubts import Reason
from ..state.job_state import JobState, StopState
from ..state.phase import IN_THE_FUNCTION, JobPhase, Timer
from ..state.storage import TentativeRestart

GROW_AGAIN_S = 300.0
"""How long a job that grows by itself waits after a restart was called off."""


def decide(job: JobState) -> bool:
    """Confirm or call off the planned restart. Runs in every phase of the job."""
    stop = job.stop
    tentative = stop.tentative
    if stop.request is not None or job.phase not in IN_THE_FUNCTION:
        is_ending = stop.request is not None or job.phase is JobPhase.STOPPING
        answer_operators(job, "the job is ending instead" if is_ending else "")
    if tentative is None:
        return False
    if stop.request is not None or job.phase is not JobPhase.RUNNING:
        plans.make_final(job)
    elif stop.step < 0:
        if stopping.have_all_answered(job) and (why := _objection(job) or _objection_to_move(job)):
            return _call_off(job, tentative, why)
    elif tentative.waiting:
        return _follow_checkpoint(job, tentative)
    return False


def answer_operators(job: JobState, error: str = "") -> None:
    """Send the outcome of the planned restart to the commands that wait for it."""
    for name in job.stop.operators:
        job.answer(Answer(name, error))
    job.stop.operators.clear()
    if error:
        for each in job.editions.requested:
            editions.answer(job, each, error=error)


def _can_resume_from(job: JobState, step: int) -> bool:
    """Whether the round's checkpoint of `step` is stored, or is complete on the only tier that it was meant for."""
    record = job.saves.records.get(job.save_id(step))
    return outcomes.is_stored(job, step) or (record is not None and record.alone is Tier.LOCAL and record.local.sound)


def _must_have_saved(job: JobState) -> bool:
    """Whether the ranks may leave only after their checkpoint. A framework is known to save when it stops."""
    return move_outcome.is_only_move(job) and not job.command_limits.saves_itself


def _objection_to_move(job: JobState) -> str | None:
    """Return a reason that has appeared since the move was planned, such as a change that its checkpoint lacks."""
    if not move_outcome.is_only_move(job):
        return None
    return move_conditions.why_no_save(job) or move_conditions.why_inexact(job)


def _objection(job: JobState) -> str:
    """Return the first reason against the restart that a rank has reported, or an empty string."""
    starts_processes = job.stop.renews or job.budget.recovery.restarts_processes(job.settings)
    if job.stop.asked is not None:
        starts_processes = False
    for rank, record in job.round.assignments.items():
        if record.state.unwritable:
            return f"rank {rank} on {record.node} cannot save a checkpoint: {record.state.unwritable}"
        if record.state.ignores_stop and _must_have_saved(job):
            return "the loop never checks for a stop"
        # Processes that are reused keep the code that they have loaded.
        if record.state.uncompilable and starts_processes:
            return f"the new code does not compile on {record.node}: {record.state.uncompilable}"
    return ""


def _follow_checkpoint(job: JobState, tentative: TentativeRestart) -> bool:
    """Confirm or call off the restart by the outcome of its checkpoint. Return whether it is called off."""
    step = tentative.step
    all_wait = len(tentative.waiting) == job.round.size
    # Step 0 stands for a loop that saves only after `should_stop`, so there is no checkpoint to wait for.
    may_leave = _can_resume_from(job, step) if step else not _error_of(job, step)
    if not step and job.command_limits.saves_itself and 0 not in tentative.waiting:
        may_leave = False  # the framework may have saved the step, and rank 0 reports the outcome before it waits
    if why := _objection_to_move(job):
        if all_wait:
            return _call_off(job, tentative, why)
        may_leave = False
    if may_leave:
        plans.make_final(job)
        stopping.start_deadline(job)
    elif all_wait and (why := _error_of(job, step)):
        if step:
            why = f"the checkpoint of step {step} has failed: {why}"
        return _call_off(job, tentative, why)
    elif not tentative.deadlines:  # the step itself may have used much of the time
        tentative.deadlines = 1
        stopping.start_deadline(job)
    elif job.is_due(Timer.GRACE):
        limit = f"{stopping.lead_s(job):g} s (save_timeout)"
        if all_wait:
            return _call_off(job, tentative, f"the checkpoint of step {step} was not stored within {limit}")
        tentative.deadlines += 1
        if tentative.deadlines > 2:  # a rank may spend one `save_timeout` in `save`, waiting for a buffer
            late = wording.ranks(rank for rank in job.round.assignments if rank not in tentative.waiting)
            answer_operators(job, f"the job restarts, although {late} did not stop within {limit}")
            plans.make_final(job)
        stopping.start_deadline(job)
    return False


def _error_of(job: JobState, step: int) -> str:
    """Return why the checkpoint of `step` has failed or, for step 0, why the next one probably will."""
    if not step and _must_have_saved(job):
        return "the loop has not saved the step before it has checked for a stop"
    if not step and job.stop.asked is not None:  # an earlier failure may be over, and must not keep the job running
        return outcomes.error_of(job, job.stop.step) or ""
    if not step:
        known = outcomes.current(job)
        # A refusal is known to be over, because every rank has just written a small file.
        return known.drop_in_error if known.is_refused else known.failure
    if error := outcomes.error_of(job, step):
        return error
    record = job.saves.records.get(job.save_id(step))
    if record is not None and record.alone is Tier.LOCAL and record.local.failed:
        return next(iter(record.local.failures), "")
    return ""


def _call_off(job: JobState, tentative: TentativeRestart, why: str) -> bool:
    assert job.stop.request is None, "a stop request makes the restart final, so resetting `job.stop` loses none"
    text = f"called off, and training continues: {why}"
    answer_operators(job, text)
    job.editions.requested = []
    if job.stop.asked is not None:
        job.editions.ends_with_attempt = False
        job.editions.is_stopped_for_requeue = False
        command = "stop --requeue --force" if job.stop.asked.code == ExitCode.REQUEUE else "stop --force"
        text += f"; repair that and try again, or give up the unsaved steps with {job.recommended(command)}"
    for name in job.stop.stoppers:
        job.answer(Answer(name, text))
    job.log(CalledOffEvent(f"{job.stop.planned}: {text}", level="error"))
    leaving, job.nodes.leaving = job.nodes.leaving, {}
    for reason, record in tentative.doubts:
        # An eviction cannot be taken back.
        if reason is not Reason.DRAINED or not record.agent.evicted:
            job.take_back(reason, record)
    # Otherwise the next search for stragglers would plan the same restart again.
    for record in leaving:
        if record.rank is not None and job.swapped.get(record.rank) == record.slot:
            del job.swapped[record.rank]
            job.round.stragglers.staying.add(record.rank)
    if job.stop.move is not None:
        job.preventive.called_off += 1
    job.max_size = tentative.max_size
    job.fixed_size = tentative.fixed_size
    job.stop = StopState()
    # Ranks echo this count, so their replies to this stop are not taken for replies to a later one.
    job.round.checkpoints.called_off += 1
    job.disarm(Timer.GRACE, Timer.PARKED, Timer.SLOW_STOP)
    sizing.expect_growth(job)
    if Timer.GROW in job.timers:
        job.arm(Timer.GROW, GROW_AGAIN_S)
    job.touch_all()
    return True
