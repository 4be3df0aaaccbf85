"""What follows from the death of a process: the end of the job, another process in its place, or nothing.

Two deaths end a job by themselves: an exit with a code that is policy, and that of a program which cannot start. If
there are several such deaths, the code of the job is that of the one that comes first in this order, whichever was
heard of first: policy before anything else, in the order of `POLICY_CODES`, then by slot.
"""

from ....protocol.exit_codes import POLICY_CODES, ExitCode
from ....protocol.faults import DEVICE_FAULT, FaultKind
from ....protocol.names import NO_ROUND
from ..state import wording
from ..state.budget import is_hopeless
from ..state.job_state import Claim, Death, JobState
from ..state.phase import ENDING, JobPhase

START_FAILURES_LIMIT = 2
"""Processes in a row that may die in a slot before they are of use; then the slot stays empty."""

OF_USE_S = 60.0
"""A process has been of use if it had a seat, or was a reserve for so long."""

_AFTER_POLICY = len(POLICY_CODES)


def decide(job: JobState) -> bool:
    """The rule of all phases."""
    deaths, job.deaths = job.deaths, []
    claims = [claim for death in deaths if (claim := _claim_of(job, death)) is not None]
    if claims:
        return _end(job, min(claims))
    for death in deaths:
        _replace(job, death)
    return False


def _end(job: JobState, claim: Claim) -> bool:
    known = job.claim
    if job.phase not in ENDING:
        job.claim = claim
        return job.end(claim.code, claim.reason)
    is_better = claim.place < _AFTER_POLICY if known is None else claim < known
    if job.phase is JobPhase.STOPPING and is_better:
        job.claim = claim
        job.end_otherwise(claim.code, claim.reason)
    return False


def _claim_of(job: JobState, death: Death) -> Claim | None:
    record, fault = death.record, death.fault
    if not death.by_itself or _device_fault(death):
        return None
    if fault.kind is FaultKind.EXIT and fault.code in POLICY_CODES:
        place = POLICY_CODES.index(ExitCode(fault.code))
        return Claim(place, record.slot, fault.code, wording.describe(fault, death.rank))
    # Once there is a round, others have come as far as that: it is this process, or its machine, that is wrong.
    if not job.round.seats and fault.generation == 1 and is_hopeless(fault):
        return Claim(_AFTER_POLICY, record.slot, fault.code or ExitCode.FAILED, wording.hopeless(fault))
    return None


def _device_fault(death: Death) -> str:
    """Return what the process found wrong with its GPU, or an empty string."""
    reported = death.record.state.fault
    is_device = reported is not None and reported.kind is FaultKind.HEALTH_CHECK and reported.error == DEVICE_FAULT
    return reported.message if reported is not None and is_device else ""


def _replace(job: JobState, death: Death) -> None:
    """Have another process started in the slot, if it may help."""
    record, fault = death.record, death.fault
    if not death.given_up:
        # Not by `death.rank`: a reserve may have the seat before the exit is known.
        was_of_use = record.served == fault.generation or death.ready_s >= OF_USE_S
        record.failed_starts = 0 if was_of_use else record.failed_starts + 1
    if job.phase is JobPhase.RELEASED or job.phase in ENDING or not job.settings.respawn or record.dismissed:
        return
    if job.stop.request is not None:
        return  # no further round is begun
    if fault.round == NO_ROUND and fault.kind is FaultKind.EXIT and fault.code == 0:
        return  # a script that never calls a resilient function; see `forming.py`
    why = _device_fault(death)
    if why or record.failed_starts > START_FAILURES_LIMIT:
        why = why or f"{record.failed_starts} processes in a row died before they joined a round"
        if record.served and job.settings.granularity == "node":
            why += f"; so node {record.agent.node} is excluded from the next round (granularity=node)"
        job.tell("slot_empty", f"{record.slot} stays empty: {why}", level="error", slot=record.slot)
        return
    record.await_generation(fault.generation + 1)
    job.touch(record.agent)
