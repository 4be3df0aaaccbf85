"""Compares the work that a fault has lost with the risk that the status had stated (`risk.py`).

Rules:
1. A round that fails, or with which an unfinished job ends, leaves a `Setback`. Each later round's first step is
   compared with it, because a checkpoint may turn out to be unusable only then. A setback gets at most one warning.
2. The training's record passes the setback to the next job. A killed attempt cannot store it there, so the live
   status has the setback that a kill would cause. Only a controller with the same run directory finds that.
3. The finished step is a lower bound, so that late reports and ranks that run ahead cause no warning.
4. A rollback is no loss.

No decision depends on the result.
"""

from msgspec.structs import replace

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import FaultKind
from .....protocol.host.text import counted, lasting
from .....protocol.log_events.faults import LostWorkEvent
from .....protocol.lost_work import LossReason, Setback
from .....protocol.names import NO_ROUND
from .....protocol.optional.parts import OptionalPart
from ...state.events import SetbackFound
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, JobPhase
from ...state.risk import RoundRisk
from ..resume import rollback
from ..safety import Loss, safe_step
from ..tracking import outcomes
from . import loss_reasons

_LOST_WITH_AGENT = (FaultKind.NODE_LOST, FaultKind.AGENT_LOST)


# ---- when a round or the attempt ends -------------------------------------------------------------------------


def note_round_end(job: JobState) -> bool:
    state = job.risk
    round = job.round
    state.ended_round = round.index
    state.setback = _current(job)
    is_interrupted = bool(round.faults.reports) or job.phase is JobPhase.STOPPING
    if not is_interrupted or not _is_training(job):
        return False
    facts = state.of_round(round.index)
    kept_step = _kept_step(job)
    if facts.promise is None and state.setback is not None and state.setback.stated_steps is not None:
        state.setback = _fallen_back(job, state.setback, kept_step)
        return False
    is_node_lost = bool(loss_reasons.lost_nodes(job, round))
    state.setback = _new_setback(job, _finished_step(job, facts), kept_step, is_node_lost=is_node_lost)
    return False


def note_job_end(job: JobState) -> bool:
    """Pass the setback to the next job."""
    state = job.risk
    state.is_passed_on = True
    if state.ended_round < job.round.index:
        note_round_end(job)
    setback = _current(job)
    record = job.training.record
    if setback is None or setback.stated_steps is None or job.code == ExitCode.COMPLETED:
        setback = None
    else:
        setback = _fallen_back(job, setback, _kept_step(job))
    if record is not None and record.setback != setback:
        job.training.revise(record, setback=setback)
        job.touch_all()
    return False


def if_killed(job: JobState, pinged_step: int) -> Setback | None:
    """Return the setback for the case that all processes of the job are killed now. This changes nothing."""
    facts = job.risk.of_round(job.round.index)
    if job.phase is JobPhase.ENDED or not _is_training(job):
        return None
    kept_step = max(safe_step(job, Loss.JOB), 0)
    setback = _current(job)
    if facts.promise is not None and job.phase in (*IN_THE_FUNCTION, JobPhase.ABORTING):
        setback = _new_setback(job, pinged_step - facts.unfinished_steps, kept_step, is_node_lost=True, is_killed=True)
    elif setback is not None and kept_step < setback.kept_step:
        setback = loss_reasons.KILLED.applied_to(replace(setback, kept_step=kept_step))
    return setback


def describe_unsaved(job: JobState) -> str | None:
    """Return the steps that a job has lost at a failure or a stop, for its last line."""
    round = job.round
    setback = _current(job)
    finished_step = _finished_step(job, job.risk.latest)
    if job.stop.request is not None and round.has_any_left():
        finished_step = max(finished_step, job.stop.step)
    elif setback is None or (job.code == ExitCode.COMPLETED and job.stop.request is None):
        return None
    else:
        finished_step = max(finished_step, setback.finished_step)
    stored_step = outcomes.newest_stored_step(job)
    may_save_unseen = job.risk.latest.protection is None or job.may_load_unseen
    if round.is_unmodified_script or (stored_step < 0 and may_save_unseen and not outcomes.current(job).failure):
        return None  # the script may have checkpoints that perdure does not know of
    lost_steps = finished_step - max(stored_step, 0)
    if lost_steps <= 0:
        return None
    return f"{counted(lost_steps, 'finished step')} lost, up to step {finished_step}"


def _is_training(job: JobState) -> bool:
    """Whether the latest round belongs to the current resilient function, and no rollback has abandoned it."""
    return job.round.index >= max(job.budget.first_round, job.training.first_round)


def _current(job: JobState) -> Setback | None:
    """Return the setback, unless a rollback or the end of its resilient function has made it obsolete."""
    setback = job.risk.setback
    if setback is None or OptionalPart.RISK_REPORT in job.parts.off:
        return None
    if setback.attempt_id != job.attempt_id or setback.function < job.completed:
        return None
    return setback


def _new_setback(
    job: JobState, finished_step: int, kept_step: int, *, is_node_lost: bool, is_killed: bool = False
) -> Setback:
    facts = job.risk.of_round(job.round.index)
    setback = Setback(
        attempt_id=job.attempt_id,
        round=job.round.index,
        function=job.completed,
        finished_step=finished_step,
        kept_step=kept_step,
        is_node_lost=is_node_lost,
        framework_chooses=job.may_load_unseen,
        step_s=facts.step_s,
    )
    if facts.promise is None:
        return setback
    sources = facts.promise.node if is_node_lost else facts.promise.process
    setback = replace(setback, stated_steps=sources[0].steps)
    if is_killed:
        return loss_reasons.of_kill(sources).applied_to(setback)
    return loss_reasons.of_round(job, setback, sources).applied_to(setback)


def _finished_step(job: JobState, facts: RoundRisk) -> int:
    round = job.round
    faults = [report.fault for report in round.faults.reports.values()]
    # The last report of a lost agent can be hours old.
    steps = [fault.step for fault in faults if fault.kind not in _LOST_WITH_AGENT and fault.step >= 0]
    if steps:
        pinged_step = min(steps)
    else:
        states = (record.state for record in round.assignments.values() if not record.agent.lost)
        slowest = min((state.step for state in states if state.round == round.index), default=-1)
        pinged_step = max(slowest, round.reported_step)
    return max(pinged_step - facts.unfinished_steps, round.checkpoints.saved_step, facts.finished_step)


def _kept_step(job: JobState) -> int:
    return max(safe_step(job, Loss.PROCESS, job.completed), 0)


def _fallen_back(job: JobState, setback: Setback, step: int) -> Setback:
    """Return `setback` for a job that can now only resume from `step`."""
    if setback.function != job.completed:
        return setback
    if step > setback.kept_step and setback.reason == LossReason.MISSING_CHECKPOINT:
        return replace(setback, kept_step=step)  # its node is back, so a further fallback has another reason
    has_late_evidence = setback.reason == LossReason.UNEXPLAINED and loss_reasons.has_lost_further_node(job, setback)
    if step >= setback.kept_step and not has_late_evidence:
        return setback
    return loss_reasons.of_fallback(job, setback, step).applied_to(replace(setback, kept_step=step))


# ---- when a round begins --------------------------------------------------------------------------------------


def on_found(job: JobState, event: SetbackFound) -> None:
    setback = event.setback
    if not job.round.assignments:
        job.risk.found = setback
    elif (setback.attempt_id, setback.round) == (job.attempt_id, job.risk.latest.round):
        job.risk.latest.finished_step = setback.finished_step  # the agents may have been lost with that controller


def compare(job: JobState) -> bool:
    """Warn if the round begins further back than the stated risk allows."""
    state = job.risk
    if not state.has_inherited:
        state.has_inherited = True
        state.setback = _inherited(job)
    setback = _current(job)
    if setback is None or setback.stated_steps is None or setback.function != job.completed:
        state.compared_round = job.round.index
        return False
    step = _first_step(job, setback)
    if step is None:
        return False
    state.compared_round = job.round.index
    excess = setback.finished_step - step - setback.stated_steps
    state.setback = _fallen_back(job, setback, step)
    is_jitter = state.setback.reason == LossReason.LATE_CHECKPOINT and loss_reasons.is_brief(setback, excess)
    if excess > 0 and not is_jitter:
        _warn(job, state.setback, step)
        state.setback = replace(state.setback, stated_steps=None)
    return False


def _inherited(job: JobState) -> Setback | None:
    """Return the setback with which the training's previous attempt has ended."""
    record = job.training.record
    if record is None or rollback.wanted_step(job) is not None:
        return None
    previous_id = max((attempt_id for attempt_id in record.attempt_ids if attempt_id < job.attempt_id), default=None)
    for setback in (job.risk.found, record.setback):
        if setback is not None and setback.attempt_id == previous_id:
            return replace(setback, attempt_id=job.attempt_id, round=NO_ROUND)
    return None


def _first_step(job: JobState, setback: Setback) -> int | None:
    """Return the step after which the round continues, or None while that is unknown."""
    round = job.round
    step = round.resumed_step or 0
    if job.script.framework_function == job.completed:
        return max(step, job.script.framework_step)
    if setback.round != NO_ROUND or not setback.framework_chooses:
        return step
    # A new attempt learns of a framework's checkpoints only when the ranks load one.
    phase = job.script.phase
    if phase.round == round.index and not phase.has_ended:
        return max(step, phase.step)
    if job.risk.of_round(round.index).step_s is not None:
        return step
    return None


def _warn(job: JobState, setback: Setback, step: int) -> None:
    assert setback.stated_steps is not None
    lost_steps = setback.finished_step - step
    lost = counted(lost_steps, "finished step")
    if setback.step_s:
        lost += f" ({lasting(lost_steps * setback.step_s)})"
    who = "the previous attempt" if setback.round == NO_ROUND else f"round {setback.round}"
    fault = "a lost node" if setback.is_node_lost else "a failed process or GPU"
    text = (
        f"{who} has lost {lost}, but the stated risk for {fault} was {counted(setback.stated_steps, 'step')}: "
        f"the training goes back from step {setback.finished_step} to step {step}, because {setback.detail}"
    )
    job.log(
        LostWorkEvent(
            text,
            level="warning",
            lost_steps=lost_steps,
            stated_steps=setback.stated_steps,
            finished_step=setback.finished_step,
            resume_step=step,
            fault="node" if setback.is_node_lost else "process",
            reason=setback.reason,
        )
    )
