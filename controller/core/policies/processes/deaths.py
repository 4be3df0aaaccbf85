"""Decides what follows the death of a process: the job ends, the process is respawned, or nothing happens.

Two kinds of death end the job: an exit with one of `POLICY_CODES`, and a program that cannot start. If there are
several, the job's exit code does not depend on the order of arrival. `POLICY_CODES` come first, in their own order, and
ties go to the first slot.
"""

from dataclasses import replace

from .....protocol.exit_codes import POLICY_CODES, ExitCode
from .....protocol.faults import FaultKind
from .....protocol.log_events.faults import SlotEmptyEvent
from .....protocol.names import NO_ROUND
from ...state import wording
from ...state.doubts import Reason
from ...state.job_state import Death, ExitCause, JobState
from ...state.phase import ENDING, JobPhase
from ...state.script_errors import is_deterministic_error, uses_nvrx_client
from . import editions, failed_imports, fixed_ranks, prologue

START_FAILURES_LIMIT = 2
"""How many consecutive failed starts a slot may have. After one more it stays empty."""

STARTED_AFTER_S = 60.0
"""A start has succeeded if the process got a rank, or was a hot spare for this many seconds."""

_AFTER_POLICY = len(POLICY_CODES)


def decide(job: JobState) -> bool:
    """End the job or respawn processes in response to new process deaths. Runs in every phase of the job."""
    phase = job.phase
    deaths = prologue.restart_after(job, job.deaths)
    job.deaths = []
    deaths = [_excused(death) if editions.go_back_after_death(job, death) else death for death in deaths]
    exit_causes = [exit_cause for death in deaths if (exit_cause := _exit_cause_of(job, death)) is not None]
    if exit_causes:
        return _end(job, min(exit_causes))
    for death in deaths:
        _replace(job, death)
    return job.phase is not phase


def _excused(death: Death) -> Death:
    """Return a death that counts neither as a deliberate exit nor as a failed start."""
    return replace(death, by_itself=False, given_up=True)


def _end(job: JobState, exit_cause: ExitCause) -> bool:
    # Deaths may be reported after the job has begun to end, so a later one may still replace the exit code.
    known = job.exit_cause
    if job.phase not in ENDING:
        job.exit_cause = exit_cause
        return job.end(exit_cause.code, exit_cause.reason)
    if known is None:  # the job is ending for another reason, which only a deliberate exit overrides
        is_better = exit_cause.place < _AFTER_POLICY
    else:
        is_better = exit_cause < known
    if job.phase is JobPhase.STOPPING and is_better:
        job.exit_cause = exit_cause
        job.override_end(exit_cause.code, exit_cause.reason)
    return False


def _exit_cause_of(job: JobState, death: Death) -> ExitCause | None:
    record = death.record
    fault = death.fault
    # A faulty GPU or node says nothing about the program, which may run elsewhere.
    if not death.by_itself or record.defect:
        return None
    if fault.kind is FaultKind.EXIT and fault.code in POLICY_CODES:
        place = POLICY_CODES.index(ExitCode(fault.code))
        return ExitCause(place, record.slot, fault.code, wording.describe(fault, death.rank))
    if uses_nvrx_client(fault):
        return ExitCause(_AFTER_POLICY, record.slot, ExitCode.USAGE, wording.NVRX_CLIENT)
    if job.nodes.has(record, Reason.DOUBTFUL_CHECK):  # the program may start elsewhere
        return None
    # Once a round exists, other processes have started successfully, so the program is not the cause.
    is_started_again = bool(job.failed_imports.faults) and fault.generation == record.renewed_by
    is_first_start = fault.generation == 1 or is_started_again
    if job.round.assignments or not is_first_start or not is_deterministic_error(fault):
        return None
    if failed_imports.hold_death(job, death):
        return None
    why = wording.hopeless(fault, import_advice=record.agent.import_advice)
    return ExitCause(_AFTER_POLICY, record.slot, fault.code or ExitCode.FAILED, why)


def _replace(job: JobState, death: Death) -> None:
    """Respawn the slot's process if that can help."""
    record = death.record
    fault = death.fault
    # A process that the controller has ordered to be killed is no evidence of a failed start.
    if not death.given_up:
        # Not `death.rank`: a hot spare may have taken the rank before the exit was reported.
        has_started = record.served == fault.generation or death.ready_s >= STARTED_AFTER_S
        record.failed_starts = 0 if has_started else record.failed_starts + 1
        if not has_started:
            fixed_ranks.note_failed_start(job, record)
    if job.phase is JobPhase.RELEASED or job.phase in ENDING or record.dismissed or record.defect:
        return
    if failed_imports.is_given_up(job, record.node):
        return
    # A process that only could not recover in process is ended by its agent, which `respawn` does not concern.
    if not job.settings.respawn and not record.has_failed_recovery:
        return
    if job.stop.request is not None:
        return  # there will be no next round
    if fault.round == NO_ROUND and fault.kind is FaultKind.EXIT and fault.code == 0:
        return  # a script that never calls a resilient function; see `forming.py`
    if record.failed_starts > START_FAILURES_LIMIT:
        why = f"{record.failed_starts} processes in a row died before they joined a round"
        job.doubt(Reason.CANNOT_START, [record], why)
        if record.served and job.settings.granularity == "node":
            why += f"; so node {record.node} is excluded from the next round (granularity=node)"
        job.log(SlotEmptyEvent(f"{record.slot} stays empty: {why}", level="error", slot=record.slot))
        return
    record.await_generation(fault.generation + 1)
    job.touch(record.agent)
