"""Replicas hold different parameters: who is to blame, and what the job goes on from.

1. Who differs from most of its replicas computes wrong, or its memory is broken: the verdict on its device is
   *transient*. If the same device is named again it is *persistent*, and left out if a reserve can take its place. Of
   two that differ, nobody knows who is right.
2. The round ends, and the job goes back to a save that can be trusted (`saves/certified.py`).
3. Where replicas differ at the same step again, on another device or with no reserve to try, the program has it so.
   They are not compared any more, and the round goes on. Which rank it was, and in how large a world, does not matter.
"""

from ....protocol.faults import Fault, FaultKind
from ..agents import results
from ..saves import certified
from ..state import wording
from ..state.events import ReplicasCompared
from ..state.job_state import JobState
from ..state.phase import IN_THE_FUNCTION
from ..state.replicas import Dispute
from ..state.roster import LeftOut, SlotRecord
from ..state.round import RoundState
from ..state.verdicts import Case, CaseKey, Verdict

CHECK = "parameters"
"""The name of these cases."""

BLAMED = (Verdict.TRANSIENT, Verdict.PERSISTENT)


def compared(job: JobState, event: ReplicasCompared) -> None:
    """All ranks have told a hash of their parameters."""
    round = job.round
    if event.round != round.index or job.phase not in IN_THE_FUNCTION or round.validation.dispute is not None:
        return
    round.validation.replicas = event.replicas or round.validation.replicas
    if event.dispute is None:
        round.validation.agreed_step = event.step
        certified.certify(job)
    elif not round.validation.replicas:
        _tell_parted(job, event.step, event.dispute)
    else:
        _settle(job, round, event.step, event.dispute)


def _tell_parted(job: JobState, step: int, dispute: Dispute) -> None:
    """Replicas of the last round differ as they were restored. Who was wrong is known no more, and the job may have no
    better save, so people decide."""
    who = f"{wording.ranks(dispute.ranks)} no longer {'has' if len(dispute.ranks) == 1 else 'have'} the same parameters"
    than = f" as {wording.ranks(dispute.peers)}" if dispute.peers else ""
    plan = job.round.resumes_from
    saved = f"the checkpoint of step {plan.resume.step}" if plan is not None else "their initial state"
    mend = "Find a certified checkpoint with `perdure checkpoints`, and resume from it with ckpt_step"
    job.tell(
        "replicas", f"{who}{than}: the mismatch is in {saved}. {mend}", level="warning", step=step, ranks=dispute.ranks
    )


def _settle(job: JobState, round: RoundState, step: int, dispute: Dispute) -> None:
    first = dispute.ranks[0]
    record = round.seats[first]
    key, device = CaseKey(job.completed, step, CHECK, rank=0, world_size=0), dispute.device or record.slot
    has_reserve = any(not reserve.suspect for reserve in job.reserves)
    verdict = _judge(job, job.verdicts.cases.get(key), device, dispute, has_reserve=has_reserve)
    job.verdicts.cases[key] = Case(verdict, record.slot, device, "", "")
    if verdict is Verdict.PERSISTENT and has_reserve:
        record.left_out |= {LeftOut.DOUBTED}
        job.verdicts.left_out.append(record)
    _tell(job, step, dispute, record, device, verdict)
    if verdict is Verdict.CORRECT:
        job.replicas_drift = True
        results.acquit(job)
        return
    round.validation.dispute = dispute
    certified.go_back(job)
    text = "has parameters that differ from its replicas"
    if not dispute.peers:
        text += ", and no value has a majority"
    for rank in dispute.ranks if dispute.peers else (first,):
        slot = round.seats[rank].slot
        fault = Fault(slot, round.generations[rank], round.index, FaultKind.WRONG_PARAMETERS, text, step=step)
        round.faults.add(fault, rank, job.now)


def _judge(job: JobState, before: Case | None, device: str, dispute: Dispute, *, has_reserve: bool) -> Verdict:
    """before: the case of the same step"""
    if before is not None and not (before.device == device and before.verdict in BLAMED and has_reserve):
        return Verdict.CORRECT
    if not dispute.peers:
        return Verdict.INCONCLUSIVE
    known = (case for key, case in job.verdicts.cases.items() if key.check == CHECK and case.device == device)
    return Verdict.PERSISTENT if any(case.verdict in BLAMED for case in known) else Verdict.TRANSIENT


def _tell(job: JobState, step: int, dispute: Dispute, record: SlotRecord, device: str, verdict: Verdict) -> None:
    rank, one = dispute.ranks[0], len(dispute.ranks) == 1
    who = f"rank {rank} ({record.slot}) has" if one else f"{wording.ranks(dispute.ranks)} have"
    what = f"parameters that differ from {wording.ranks(dispute.peers)}" if dispute.peers else "different parameters"
    where = f"at step {step}{f', first in {dispute.parameter}' if dispute.parameter else ''}"
    becomes = "which is now excluded" if record.suspect else "for which there is no hot spare"
    why = {
        Verdict.TRANSIENT: f"because of {device} or its memory",
        Verdict.PERSISTENT: f"again because of {device}, {becomes}",
        Verdict.INCONCLUSIVE: "and no value has a majority",
        Verdict.CORRECT: "as before: the program causes the difference, so replicas are no longer compared",
    }[verdict]
    back = f"; rolling back to before step {job.round.validation.agreed_step}" if verdict is not Verdict.CORRECT else ""
    job.tell(
        "replicas",
        f"{who} {what} {where}, {why}{back}",
        level="error" if back else "warning",
        rank=rank if one else None,
        slot=record.slot if one else None,
        host=record.agent.host,
        step=step,
        ranks=dispute.ranks,
        parameter=dispute.parameter,
        device=device,
        verdict=verdict.value,
    )
