"""Quarantines checkpoints that make training fail, based on the outcome of the rounds that resume from them.

Rules:
1. A checkpoint is quarantined on a tier if two consecutive rounds resumed from it there and ended with the same
   failure, without saving anything or reaching a new furthest step. It is not deleted. The next round uses its other
   tier, or an older checkpoint. A checkpoint that a rank cannot read from any tier (RestoreError) is quarantined
   immediately, unless rule 4 applies.
2. Only failures that bad state can cause count: an exception, an exit, a failed health check or a crash. A SIGKILL, a
   lost node or a hang is no evidence against a checkpoint.
3. A failure is attributed to the script if it recurs at the same step after resuming from another step, or after new
   checkpoints were saved. A failure that always comes from one slot is first attributed to that slot, provided that a
   hot spare can replace it and the checkpoint has no other tier left to try.
4. A node with a broken file system can read no checkpoint. If a node fails to read two checkpoints, or the only one,
   and a hot spare on another node is available, the node is excluded and the quarantine is lifted. This does not apply
   if a remaining node also failed to read them, or a reader found them damaged. If node after node fails this way, the
   checkpoints are the cause after all, and no more spares are used up.
"""

import signal

from ....protocol.checkpoints import Tier
from ....protocol.faults import Fault, FaultKind
from ....protocol.log_events.checkpoints import StruckEvent
from ..state import wording
from ..state.job_state import JobState
from ..state.resume_plan import ResumePlan
from ..state.roster import LeftOut
from ..state.round import RoundState
from ..state.saves import Suspicion
from .choose import has_other

_STATE_FAULTS = frozenset({FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.HEALTH_CHECK})
_CRASHES = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL})

RESTORE_ERROR = "RestoreError"

MAX_EXCLUSIONS = 3
"""How often nodes may be excluded for failing to read checkpoints, without progress in between."""


def check_failed_resume(job: JobState, round: RoundState, cause: Fault) -> bool:
    """Return whether a failed round led to quarantining the checkpoint it resumed from or excluding its readers."""
    suspicions, plan = job.saves.suspicions, round.resumes_from
    last, suspicions.last = suspicions.last, None
    # The furthest step only grows, except when a new function resets it.
    progressed = job.budget.furthest_step != suspicions.furthest
    suspicions.furthest = job.budget.furthest_step
    if progressed:
        suspicions.known.clear()
        suspicions.excused.clear()
    if progressed or round.checkpoints.saved_step >= 0:
        suspicions.unread.clear()
        suspicions.exclusion_count = 0
    if plan is None or not may_come_from_state(cause):
        return False
    if cause.error == RESTORE_ERROR:
        if round.faults.lost_agents:
            return False  # the shards may have been on the lost nodes
        if not _exclude_failed_readers(job, round, plan):
            quarantine_checkpoint(job, plan, (Tier.LOCAL, Tier.DURABLE), "a rank could not read it", cause)
        return True
    signature = cause.signature
    if round.checkpoints.saved_step > plan.resume.step:
        if any(known.signature == signature for known in suspicions.known):
            suspicions.excused.add(signature)
        return False
    suspicions.last = None if progressed else (plan.resume.save, plan.tier, signature)
    if progressed or last != suspicions.last or _has_other_cause(job, round, plan, cause):
        return False
    suspicions.last = None
    quarantine_checkpoint(job, plan, (plan.tier,), "two rounds that resumed from it failed in the same way", cause)
    return True


def _exclude_failed_readers(job: JobState, round: RoundState, plan: ResumePlan) -> bool:
    """Exclude the nodes that could not read a checkpoint, if they seem to be at fault. Return whether it did."""
    save, records, suspicions = plan.resume.save, job.saves.records, job.saves.suspicions
    unread = suspicions.unread
    if not plan.resume.durable or save not in records or not records[save].durable_is_good:
        return False  # not on the durable tier, or already known to be unusable
    failed = {
        f.rank for f in round.faults.findings.values() if f.fault.error == RESTORE_ERROR and f.rank in round.seats
    }
    nodes = {round.seats[rank].agent.node for rank in failed}
    unread.setdefault(save, set()).update(nodes)
    only_these_nodes = [each for each, readers in unread.items() if readers <= nodes]
    if save not in only_these_nodes or (len(only_these_nodes) < 2 and has_other(job, save)):
        return False
    if suspicions.exclusion_count == MAX_EXCLUSIONS or not _can_do_without(job, round, nodes):
        return False
    for each in only_these_nodes:
        if each in records:
            records[each].durable.quarantined = False
    suspicions.exclusion_count += 1
    # Forget the excluded nodes, so that the next node with a broken file system counts as the first.
    suspicions.unread = {each: rest for each, readers in unread.items() if (rest := readers - nodes)}
    which = " and ".join(str(each) for each in only_these_nodes)
    why = f"{wording.listing(sorted(nodes))} cannot read {which}, and no other node has reported a problem"
    job.leave_out((record for record in job.roster.slots() if record.agent.node in nodes), why)
    return True


def _can_do_without(job: JobState, round: RoundState, nodes: set[str]) -> bool:
    """Whether a hot spare exists outside `nodes`, and enough ranks remain, at least as many as are lost."""
    reserves = sum(not reserve.suspect and reserve.agent.node not in nodes for reserve in job.reserves)
    lost = sum(round.ranks_on[node] for node in nodes)
    least = max(lost, job.settings.min_world_size, job.settings.world_size_multiple_of)
    return reserves > 0 and round.size - lost + reserves >= least


def _has_other_cause(job: JobState, round: RoundState, plan: ResumePlan, cause: Fault) -> bool:
    """Whether a round's failure is attributed to the script or a slot, not to the checkpoint that it resumed from."""
    suspicions, signature, step = job.saves.suspicions, cause.signature, plan.resume.step
    if any(
        known.signature == signature and known.step == cause.step >= 0 and known.save.step != step
        for known in suspicions.known
    ):
        suspicions.excused.add(signature)
    if signature in suspicions.excused:
        return True
    other_tier_left = plan.tier is Tier.LOCAL and plan.resume.durable
    return not other_tier_left and job.budget.same_slot and _slot_is_tried_first(job, round)


def _slot_is_tried_first(job: JobState, round: RoundState) -> bool:
    """Whether the crash loop detector is about to exclude a slot, and has not tried that already."""
    if job.budget.furthest_step < 0:
        return False  # without step numbers, the detector needs many more failures
    record = round.seats.get(round.faults.attribute().cause.rank)
    return (
        record is not None
        and job.has_spare_for(record)
        and not any(LeftOut.FAILS in each.left_out for each in job.roster.slots())
    )


def quarantine_checkpoint(job: JobState, plan: ResumePlan, tiers: tuple[Tier, ...], why: str, cause: Fault) -> None:
    """Quarantine the checkpoint of `plan` on those of `tiers` that the round used."""
    save = plan.resume.save
    record = job.saves.records.get(save)
    used = [tier for tier in tiers if (plan.resume.local if tier is Tier.LOCAL else plan.resume.durable)]
    for tier in used:
        if record is not None:
            record.on[tier].quarantined = True
    job.saves.suspicions.known.append(Suspicion(save, cause.signature, cause.step))
    where = " and ".join(tier.value for tier in used)
    job.log(
        StruckEvent(
            f"{save}, {where} tier, is quarantined, not deleted: {why} ({wording.what(cause, short=True)})",
            level="warning",
            step=save.step,
            tiers=[tier.value for tier in used],
        )
    )


def may_come_from_state(cause: Fault) -> bool:
    if cause.peer_error:
        return False
    return cause.kind in _STATE_FAULTS or (cause.kind is FaultKind.SIGNAL and cause.code in _CRASHES)
