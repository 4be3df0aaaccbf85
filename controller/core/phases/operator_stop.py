"""Lets `perdure stop` wait for its checkpoint, because no deadline forces the job to give up the unsaved steps.

Rules:
1. The stop begins like a tentative restart (`tentative_restart.py`), so it is called off if its checkpoint fails. It
   becomes an ordinary stop (`policies/stops/stopping.py`) once that checkpoint is stored.
2. It does so at once if it cannot be called off: with `--force`, outside the training, after a fault or a signal, and
   if the trainer stops in its own way.
3. Ranks that are slow to reach the stop step may hang, or wait for the command itself. Unless checkpoints are failing,
   they get only a part of `preempt_time`, after which the ordinary stop interrupts them.
4. The command is answered once the agents have disconnected. An agent does that after its checkpoint daemon has made
   its last changes and has given up its claims, so the user's next command can use `save`.
"""

from ....protocol.control.operator_request import OperatorRequest
from ....protocol.exit_codes import ExitCode
from ....protocol.log_events.job import StoppingEvent
from ..policies.moves import plans
from ..policies.stops import stopping
from ..saves.tracking import outcomes
from ..state import wording
from ..state.commands import Answer
from ..state.events import StopAsked
from ..state.job_state import JobState
from ..state.phase import Timer
from . import tentative_restart

ANSWER_S = 70.0
"""A rank tests the checkpoint directory for up to a minute before it answers."""
EXIT_S = 20.0
"""How long the agents may take to exit. An agent ends its daemon in half that time, and may then need minutes to free
its memory. The controller's own agent kills the controller after 35 s."""


def begin(job: JobState, request: OperatorRequest, why: str) -> None:
    """Begin the stop that `request` asks for. why: who has requested it, for the log."""
    stop = job.stop
    asked = StopAsked(request.code, why)
    job.editions.ends_with_attempt = True
    if request.waits:
        stop.stoppers.append(request.name)
    is_training = stop.request is None and job.round.times.entered is not None and job.tracks_checkpoints
    if request.forces or not is_training or plans.make_tentative(job) is None:
        _carry_out(job, asked)
        return
    if stop.asked is None:
        stop.planned = f"{stop.planned}, {why}" if stop.planned else why
        stopping.start_deadline(job)
        job.log(StoppingEvent(f"{why}: all ranks stop after the same step, once its checkpoint is stored"))
        job.touch_all()
    if stop.asked is None or stop.asked.code == ExitCode.REQUEUE:
        stop.asked = asked


def decide(job: JobState) -> bool:
    """Call the stop off or make it final, as soon as that can be decided."""
    asked = job.stop.asked
    assert asked is not None, "the rule runs only for a tentative stop"
    if not _has_no_step(job) and tentative_restart.decide(job):
        return True
    if job.stop.tentative is not None and not _cannot_wait(job):
        return False
    _carry_out(job, asked)
    return True


def _has_no_step(job: JobState) -> bool:
    """Whether the ranks have reported that they are still in their set-up."""
    if job.stop.step >= 0 or not stopping.have_all_answered(job):
        return False
    return all(record.state.passed == -1 for record in job.round.assignments.values())


def _cannot_wait(job: JobState) -> bool:
    stop = job.stop
    if stop.step < 0 and stopping.have_all_answered(job):
        ignores_stop = any(record.state.ignores_stop for record in job.round.assignments.values())
        if stop.own_handlers or ignores_stop or _has_no_step(job):
            return True
        job.disarm(Timer.SLOW_STOP)
    if job.is_due(Timer.GRACE):
        return True
    limit_s = job.settings.lead_s / 2 if stopping.have_all_answered(job) else ANSWER_S
    if not job.has_waited(Timer.SLOW_STOP, limit_s):
        return False
    is_saving = bool(stop.advancing) or job.pending_save is not None or stopping.has_begun_last_save(job)
    is_waiting = stop.tentative is not None and bool(stop.tentative.waiting)
    return not (is_saving or is_waiting or outcomes.current(job).failure)


def _carry_out(job: JobState, asked: StopAsked) -> None:
    job.disarm(Timer.SLOW_STOP)
    stopping.on_request(job, asked)
    job.stop.asked = None


def awaits_agents(job: JobState) -> bool:
    """Whether a job that has stopped its ranks still waits for agents to exit, because a command waits (rule 4)."""
    if not job.stop.stoppers or not job.roster.attached:
        return False
    if not job.stop.awaits_agents:
        job.stop.awaits_agents = True
        job.arm(Timer.STOP, EXIT_S)
    return job.is_pending(Timer.STOP)


def answer(job: JobState, stored: str | None) -> None:
    """Answer the commands that wait for the job's end. stored: where a later job resumes"""
    if not job.stop.stoppers:
        return
    text = f"the job has ended with code {job.code}"
    if stored is not None:
        text += f"; {stored}"
    refusal = ""
    if late := sorted(agent.name for agent in job.roster.attached):
        agents = wording.listing(late)
        refusal = f"{text}, but these agents have not exited within {EXIT_S:g} s, and may still hold save: {agents}"
    for name in job.stop.stoppers:
        job.answer(Answer(name, refusal, text=text))
    job.stop.stoppers.clear()
