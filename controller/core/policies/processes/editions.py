"""Decides when a job takes the present files, which begins a new *edition*.

Rules:
1. A start that no person has asked for keeps the edition: a restart, a hot spare, a new node, a failover or a requeue.
2. An attempt is a requeue if it has the same command and run directory as the previous one, and that has ended with 75,
   by SIGTERM or by a kill (`journal/counts.py`, `agents/kept_code.py`). After `perdure stop` or `scancel`, it is none.
3. `perdure reload` begins a new edition, which may append arguments to those of the earlier one. If it fails before its
   first step has ended, the job goes back. `phases/reloading.py` follows it that far, and answers the command.
4. So a rule that would end the job because of its script calls `go_back` first.
5. Going back loses no step. It therefore needs no proof that the edit was the cause.
"""

from signal import SIGABRT, SIGSEGV

from .....protocol.exit_codes import POLICY_CODES
from .....protocol.faults import Fault, FaultKind
from .....protocol.log_events.faults import KeptCodeEvent
from .....protocol.log_events.job import OperatorEvent
from ...state import failed_step, wording
from ...state.commands import Answer
from ...state.editions import Edition, Reload, ReloadRequest
from ...state.job_state import Death, JobState
from ...state.phase import ENDING, JobPhase, Timer

_CAUSED_BY_CODE = (FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.OOM, FaultKind.SOFT_HANG, FaultKind.HARD_HANG)
_CRASHES = (SIGSEGV, SIGABRT)


def note_reload(job: JobState) -> None:
    """Choose the edition for the processes that replace all present ones: a new one, or that before a failed reload."""
    editions = job.editions
    if editions.reload is not None and editions.reload.failure is not None:
        editions.current = editions.reload.before
        if editions.requested:
            fail(job, f"the reload is undone: {editions.reload.failure}")
    if editions.requested:
        _begin_edition(job)
    if editions.reload is not None:
        editions.reload.first_round = job.round.index + 1
        editions.reload.progress = job.completed, job.budget.reached
    editions.lacking = set()
    job.touch_all()


def _begin_edition(job: JobState) -> None:
    """Begin the requested edition. An earlier reload that has yet to finish a step succeeds or fails with it."""
    editions = job.editions
    current = editions.current
    assert current is not None, "a job with processes has an edition"
    if editions.reload is None:
        has_steps = job.stop.step > 0 or job.budget.reached > 0 or job.script.phase.round >= 0
        editions.reload = Reload(current, [], job.script.asked, has_steps)
    editions.reload.requests += editions.requested
    appended = [word for each in editions.requested for word in each.request.arguments]
    editions.requested = []
    id = editions.next_id(job.began_wall + job.age_s)
    editions.current = Edition(id, current.launches, arguments=(*current.arguments, *appended))


def resumed_step(job: JobState) -> int:
    """Return the step after which the round trains, or a later one if its framework may load that."""
    step = failed_step.resumed_step(job) or 0
    if job.script.framework_function == job.completed:
        return max(step, job.script.framework_step)
    return step


def has_trained(job: JobState, reload: Reload) -> bool:
    """Whether the current edition is known to have finished a step, or its resilient function."""
    if job.round.index < reload.first_round or (reload.failure is not None and not job.editions.has_gone_back):
        return False
    completed, step = reload.progress
    if job.completed > completed:
        return job.stop.request is None  # a function also returns for a stop
    return reload.has_trained or job.budget.reached > max(step, resumed_step(job))


# ---- going back -----------------------------------------------------------------------------------------------


def go_back(job: JobState, why: str) -> bool:
    """Return to the earlier edition if a reload has yet to finish a step. Return whether that settles the error."""
    editions = job.editions
    reload = editions.reload
    if reload is None or reload.failure is not None:
        return editions.failed_after == job.round.index  # the failed processes may report until the next round
    if has_trained(job, reload) or job.phase in ENDING:
        return False
    if not job.settings.keep_code and not any(each.request.arguments for each in reload.requests):
        fail(job, f"the new code has failed, and the job cannot go back, because keep_code is off: {why}")
        return False
    job.log(KeptCodeEvent(f"the reload has failed, so the job goes back to {earlier(job)}: {why}", level="warning"))
    reload.failure = why
    editions.failed_after = job.round.index
    return True


def earlier(job: JobState) -> str:
    return "its earlier code" if job.settings.keep_code else "its earlier arguments"


def go_back_from_plan(job: JobState, why: str) -> bool:
    """Return to the earlier edition if the new one has too few ranks, as for other parallel sizes."""
    reload = job.editions.reload
    return reload is not None and reload.failure is None and go_back(job, why)


def go_back_after_round(job: JobState, cause: Fault) -> bool:
    """Return to the earlier edition if a reload may have caused the round's failure. Return whether the job does."""
    reload = job.editions.reload
    if reload is None or job.editions.has_gone_back:
        return False
    if reload.failure is None and cause.step > resumed_step(job):
        reload.has_trained = True
    # A collective that only some ranks call shows as a failure of the network, but it does so again.
    is_suspect = reload.has_failed_round or (not cause.peer_error and _is_of_code(cause))
    reload.has_failed_round = True
    return (is_suspect or reload.failure is not None) and go_back(job, wording.last_error(cause))


def go_back_after_death(job: JobState, death: Death) -> bool:
    """Return to the earlier edition if a reloaded script cannot start, or ends the job. Return whether the job does."""
    record = death.record
    fault = death.fault
    reload = job.editions.reload
    if reload is None or record.defect:
        return False
    if fault.kind is FaultKind.EXIT and fault.code in POLICY_CODES and record.served == fault.generation:
        is_of_reload = fault.round == job.editions.failed_after or fault.round >= reload.first_round
        return is_of_reload and go_back(job, wording.last_error(fault))
    is_reloaded = fault.generation >= record.renewed_by and record.served != fault.generation
    if job.phase is not JobPhase.PLANNING or not is_reloaded or job.editions.has_gone_back:
        return False
    exit = record.state.exit
    if exit is not None and exit.timeout is not None:
        return go_back(job, f"{record.slot} {exit.killed_by}")
    return (death.given_up or _is_of_code(fault)) and go_back(job, wording.last_error(fault))


def _is_of_code(fault: Fault) -> bool:
    return fault.kind in _CAUSED_BY_CODE or (fault.kind is FaultKind.SIGNAL and abs(fault.code) in _CRASHES)


# ---- the outcome ----------------------------------------------------------------------------------------------


def close_reload(job: JobState) -> list[ReloadRequest]:
    """Keep the current edition for good. Return the requests that await the outcome."""
    reload = job.editions.reload
    assert reload is not None
    job.editions.reload = None
    question = job.round.orders.question
    if question is not None and question.number == reload.question:
        job.round.orders.question = None
    job.disarm(Timer.RELOAD)
    job.touch_all()
    return reload.requests


def fail(job: JobState, error: str) -> None:
    for each in close_reload(job):
        report(job, each, error=error)


def report(job: JobState, asked: ReloadRequest, *, error: str = "", text: str = "") -> None:
    """Log the outcome of a reload, which is either `error` or `text`, and send it if the command still waits."""
    request = asked.request
    line = f"{asked.title} failed: {error}" if error else f"{asked.title}: {text}"
    job.log(OperatorEvent(line, level="warning" if error else "info", command=request.action.value, user=request.who))
    answer(job, asked, error=error, text=text)


def answer(job: JobState, asked: ReloadRequest, *, error: str = "", text: str = "") -> None:
    name = asked.request.name
    latest = job.operator.answers.get(name)
    if latest is not None and not latest.is_final:
        job.answer(Answer(name, error, text=text))
