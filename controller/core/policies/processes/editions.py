"""Decides when a job takes the present files, which begins a new *edition*.

Rules:
1. A start that no person has asked for keeps the edition: a restart, a hot spare, a new node, a failover or a requeue.
2. An attempt is a requeue if it has the same command and run directory as the previous one, and that has ended with 75,
   by SIGTERM or by a kill (`journal/counts.py`, `agents/kept_code.py`). After `perdure stop` or `scancel`, it is none.
3. `perdure reload` begins a new edition. If that fails before its first step has ended, the job goes back.
4. perdure's refusal of a script holds only for its edition, so it does not keep the job from going back.
"""

from signal import SIGABRT, SIGSEGV

from .....protocol.faults import Fault, FaultKind
from .....protocol.log_events.faults import KeptCodeEvent
from ...state import wording
from ...state.editions import Edition, Reload
from ...state.job_state import Death, JobState
from ...state.phase import JobPhase

_CAUSED_BY_CODE = (FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.OOM, FaultKind.SOFT_HANG, FaultKind.HARD_HANG)
_CRASHES = (SIGSEGV, SIGABRT)


def note_reload(job: JobState) -> None:
    """Choose the edition for the processes that replace all present ones: a new one, or that before a failed reload."""
    editions = job.editions
    current = editions.current
    assert current is not None, "a job with processes has an edition"
    reload = _open_reload(job)
    if reload is not None and reload.has_failed:
        editions.current = reload.before
        editions.reload = None
    else:
        editions.current = Edition(editions.next_id(job.began_wall + job.age_s), current.launches)
        editions.reload = Reload(current if reload is None else reload.before, _progress(job))
    editions.lacking = set()
    job.touch_all()


def _progress(job: JobState) -> tuple[int, int, int]:
    """Return what rises when the job trains: with a rollback, with a resilient function, and with each step."""
    return job.training.first_round, job.completed, max(job.budget.reached, 0)


def _open_reload(job: JobState) -> Reload | None:
    """Return the latest reload, unless the job has trained since."""
    reload = job.editions.reload
    if reload is not None and not reload.has_failed and _progress(job) > reload.progress:
        job.editions.reload = None
    return job.editions.reload


def go_back_after_round(job: JobState, cause: Fault) -> bool:
    """Return to the earlier edition if a reload may have caused the round's failure. Return whether the job does."""
    if cause.step > (job.round.resumed_step or 0):
        job.editions.reload = None
    return not cause.peer_error and _is_of_code(cause) and _go_back(job, cause)


def go_back_after_death(job: JobState, death: Death) -> bool:
    """Return to the earlier edition if a reloaded script cannot start. Return whether the job does."""
    record = death.record
    fault = death.fault
    is_reloaded = fault.generation >= record.renewed_by and record.served != fault.generation
    if job.phase is not JobPhase.PLANNING or not is_reloaded or record.defect:
        return False
    return (death.given_up or _is_of_code(fault)) and _go_back(job, fault)


def excuses_refusal(job: JobState) -> bool:
    """Return whether perdure has refused reloaded code, which the job can still leave or has just left."""
    if job.editions.failed_after == job.round.index:  # the processes of that code may report until the next round
        job.script.refusal = ""
        return True
    return job.settings.keep_code and _open_reload(job) is not None


def _is_of_code(fault: Fault) -> bool:
    return fault.kind in _CAUSED_BY_CODE or (fault.kind is FaultKind.SIGNAL and abs(fault.code) in _CRASHES)


def _go_back(job: JobState, cause: Fault) -> bool:
    reload = _open_reload(job)
    if reload is None or not job.settings.keep_code:
        return False
    if not reload.has_failed:
        text = f"the reload has failed, so the job goes back to its earlier code: {wording.last_error(cause)}"
        job.log(KeptCodeEvent(text, level="warning"))
    reload.has_failed = True
    job.editions.failed_after = job.round.index
    job.stop.renews = True
    return True
