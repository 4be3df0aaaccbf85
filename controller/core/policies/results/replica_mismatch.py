"""Responds to replicas with different parameters, which is a sign of silent data corruption.

1. A rank that differs from the majority of its replicas has a faulty device or memory. The first time, the diagnosis is
   *transient*. The second time for the same device, it is *persistent*, and the slot is excluded if there is a hot
   spare, with its node if `exclusions.py` allows. Without a majority, the diagnosis is *inconclusive*.
2. The round ends, and the job rolls back to a trusted checkpoint (`saves/trust/certification.py`).
3. If replicas differ at the same step again, on another device or with no hot spare to try, the program causes the
   difference. Replicas are then no longer compared, and the round continues. The rank and the world size do not matter
   for this rule.
"""

from .....protocol.faults import FaultKind
from .....protocol.log_events.faults import ReplicasEvent
from ...agents import results
from ...saves.trust import certification
from ...state import wording
from ...state.diagnoses import Case, CaseKey, Diagnosis
from ...state.doubts import Reason
from ...state.events import ReplicasCompared
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION
from ...state.replicas import ReplicaMismatch
from ...state.roster import SlotRecord
from ...state.round import RoundState
from . import exclusions

CHECK = "parameters"
"""The `CaseKey.check` of replica mismatches."""

BLAMED = (Diagnosis.TRANSIENT, Diagnosis.PERSISTENT)


def on_comparison(job: JobState, event: ReplicasCompared) -> None:
    """Handle the result of comparing the parameters of data-parallel replicas."""
    round = job.round
    if event.round != round.index or job.phase not in IN_THE_FUNCTION or round.validation.dispute is not None:
        return
    round.validation.replicas = event.replicas or round.validation.replicas
    if event.dispute is None:
        round.validation.agreed_step = event.step
        certification.certify(job)
    elif not round.validation.replicas:
        _warn_of_restored_mismatch(job, event.step, event.dispute)
    else:
        _handle_mismatch(job, round, event.step, event.dispute)


def _warn_of_restored_mismatch(job: JobState, step: int, dispute: ReplicaMismatch) -> None:
    """Warn that the last round's data-parallel replicas differ right after the checkpoint is restored.

    The faulty rank can no longer be identified, and there may be no better checkpoint, so the user must decide.
    """
    who = f"{wording.ranks(dispute.ranks)} no longer {'has' if len(dispute.ranks) == 1 else 'have'} the same parameters"
    than = f" as {wording.ranks(dispute.peers)}" if dispute.peers else ""
    plan = job.round.resumes_from
    saved = f"the checkpoint of step {plan.resume.step}" if plan is not None else "their initial state"
    fix = f"Find a certified checkpoint with {job.recommended('checkpoints')}, and resume from it with ckpt_step"
    job.log(
        ReplicasEvent(
            f"{who}{than}: the mismatch is in {saved}. {fix}", level="warning", step=step, ranks=dispute.ranks
        )
    )


def _handle_mismatch(job: JobState, round: RoundState, step: int, dispute: ReplicaMismatch) -> None:
    first = dispute.ranks[0]
    record = round.assignments[first]
    # One case per step, so that a repetition is recognised on another rank or in another world size.
    key = CaseKey(job.completed, step, CHECK, rank=0, world_size=0)
    device = dispute.device or record.slot
    has_spare = exclusions.can_replace(job, [record])
    diagnosis = _diagnose(job, job.diagnoses.cases.get(key), device, dispute, has_spare=has_spare)
    job.diagnoses.cases[key] = Case(diagnosis, record.slot, device, "", "")
    if diagnosis in BLAMED and job.chaos.last is None:
        job.doubt(Reason.WRONG_PARAMETERS, [record], f"{device}, at step {step}")
    if diagnosis is Diagnosis.PERSISTENT and has_spare:
        exclusions.exclude(job, [record], f"the parameters on {device} have twice differed from their replicas")
    _log(job, step, dispute, record, device, diagnosis)
    if diagnosis is Diagnosis.CORRECT:
        job.replicas_drift = True
        job.nodes.clear(Reason.WRONG_PARAMETERS)
        results.readmit_cleared(job)
        return
    round.validation.dispute = dispute
    certification.drop_uncertified(job)
    text = "has parameters that differ from its replicas"
    if not dispute.peers:
        text += ", and no value has a majority"
    # Without a majority no rank is known to be wrong, and one fault is enough to end the round.
    blamed = dispute.ranks if dispute.peers else (first,)
    for rank in blamed:
        fault = round.new_fault(rank, FaultKind.WRONG_PARAMETERS, text, step=step)
        round.faults.add(fault, rank, job.now)


def _diagnose(
    job: JobState, before: Case | None, device: str, dispute: ReplicaMismatch, *, has_spare: bool
) -> Diagnosis:
    """Diagnose a mismatch of data-parallel replicas. `before` is the earlier case at the same step, if any."""
    if before is not None and not (before.device == device and before.diagnosis in BLAMED and has_spare):
        return Diagnosis.CORRECT
    if not dispute.peers:
        return Diagnosis.INCONCLUSIVE
    known = (case for key, case in job.diagnoses.cases.items() if key.check == CHECK and case.device == device)
    return Diagnosis.PERSISTENT if any(case.diagnosis in BLAMED for case in known) else Diagnosis.TRANSIENT


def _log(
    job: JobState, step: int, dispute: ReplicaMismatch, record: SlotRecord, device: str, diagnosis: Diagnosis
) -> None:
    rank = dispute.ranks[0]
    one = len(dispute.ranks) == 1
    who = f"rank {rank} ({record.slot}) has" if one else f"{wording.ranks(dispute.ranks)} have"
    what = f"parameters that differ from {wording.ranks(dispute.peers)}" if dispute.peers else "different parameters"
    where = f"at step {step}{f', first in {dispute.parameter}' if dispute.parameter else ''}"
    becomes = "which is now excluded" if record.is_excluded else "for which there is no hot spare"
    why = {
        Diagnosis.TRANSIENT: f"because of {device} or its memory",
        Diagnosis.PERSISTENT: f"again because of {device}, {becomes}",
        Diagnosis.INCONCLUSIVE: "and no value has a majority",
        Diagnosis.CORRECT: "as before: the program causes the difference, so replicas are no longer compared",
    }[diagnosis]
    back = (
        f"; rolling back to before step {job.round.validation.agreed_step}"
        if diagnosis is not Diagnosis.CORRECT
        else ""
    )
    job.log(
        ReplicasEvent(
            f"{who} {what} {where}, {why}{back}",
            level="error" if back else "warning",
            rank=rank if one else None,
            slot=record.slot if one else None,
            host=record.agent.host,
            step=step,
            ranks=dispute.ranks,
            parameter=dispute.parameter,
            device=device,
            verdict=diagnosis.value,
        )
    )
