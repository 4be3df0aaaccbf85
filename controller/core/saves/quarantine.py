"""Checkpoints that cannot be trained from: found by what becomes of the rounds that resume from them.

Rules:
1. Two rounds in a row that resumed from the same save on the same tier, and ended in the same failure without having
   saved anything and without a new furthest step, put that save on that tier into quarantine. The next round takes the
   other tier of that save, or an older one. It is not deleted. A save that a rank can read nowhere (RestoreError) goes
   there at once, but for rule 4.
2. Only failures count that a bad state can cause: an exception, an exit, a failed check, a crash of the process. A
   SIGKILL, a lost node or a hang says nothing of a checkpoint.
3. A checkpoint is not to blame for what would happen without it. The same failure at the same step after resuming from
   another step, or after other saves have been made, is the program's. One that always comes from one slot is first
   taken for the slot's, as long as a reserve could take its place and no other tier of that save is left to try.
4. A node whose file system fails can read no save at all. So one that could not read two, or the only one there is, is
   left out if a reserve elsewhere can help out, and the saves count again: unless another node, which is not left out,
   could not read them either, or somebody has read them and found them damaged. If one node after the other fails so,
   it is the saves after all, and the reserve is not used up for them.
"""

import signal

from ....protocol.checkpoints import Tier
from ....protocol.faults import Fault, FaultKind
from ..state import wording
from ..state.job_state import JobState
from ..state.resume_plan import ResumePlan
from ..state.roster import LeftOut
from ..state.round import RoundState
from ..state.saves import Suspicion
from .choose import has_other

_COUNT = frozenset({FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.HEALTH_CHECK})
_CRASHES = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL})

RESTORE_ERROR = "RestoreError"

TIMES_LEFT_OUT = 3
"""Without progress in between, nodes are left out so often because they cannot read saves."""


def judge(job: JobState, round: RoundState, cause: Fault) -> bool:
    """Whether the end of `round` puts what it resumed from into quarantine."""
    suspicions, plan = job.saves.suspicions, round.resumes_from
    last, suspicions.last = suspicions.last, None
    # It grows, except where a new function begins anew.
    progressed = job.budget.furthest_step != suspicions.furthest
    suspicions.furthest = job.budget.furthest_step
    if progressed:
        suspicions.known.clear()
        suspicions.excused.clear()
    if progressed or round.checkpoints.saved_step >= 0:
        suspicions.unread.clear()
        suspicions.times_left_out = 0
    if plan is None or not _counts(cause):
        return False
    if cause.error == RESTORE_ERROR:
        if round.faults.lost_agents:
            return False  # it may have been lost with them
        if not _is_left_out(job, round, plan):
            set_aside(job, plan, (Tier.LOCAL, Tier.DURABLE), "a rank could not read it", cause)
        return True
    signature = cause.signature
    if round.checkpoints.saved_step > plan.resume.step:
        if any(known.signature == signature for known in suspicions.known):
            suspicions.excused.add(signature)
        return False
    here = suspicions.last = (plan.resume.save, plan.tier, signature)
    if last != here or progressed or _is_excused(job, round, plan, cause):
        return False
    suspicions.last = None
    set_aside(job, plan, (plan.tier,), "two rounds that resumed from it failed in the same way", cause)
    return True


def _is_left_out(job: JobState, round: RoundState, plan: ResumePlan) -> bool:
    """Whether the nodes that could not read the save were to blame, and are left out from now on."""
    save, records, suspicions = plan.resume.save, job.saves.records, job.saves.suspicions
    unread = suspicions.unread
    if not plan.resume.durable or save not in records or not records[save].durable_is_good:
        return False  # somebody has read it, and found what is wrong with it
    failed = {
        f.rank for f in round.faults.findings.values() if f.fault.error == RESTORE_ERROR and f.rank in round.seats
    }
    nodes = {round.seats[rank].agent.node for rank in failed}
    unread.setdefault(save, set()).update(nodes)
    by_them_alone = [each for each, whose in unread.items() if whose <= nodes]
    if save not in by_them_alone or (len(by_them_alone) < 2 and has_other(job, save)):
        return False
    if suspicions.times_left_out == TIMES_LEFT_OUT or not _can_do_without(job, round, nodes):
        return False
    for each in by_them_alone:
        if each in records:
            records[each].durable.quarantined = False
    suspicions.times_left_out += 1
    # They are no witnesses any more: the next node whose file system fails must not count as the second one.
    suspicions.unread = {each: rest for each, whose in unread.items() if (rest := whose - nodes)}
    which = " and ".join(str(each) for each in by_them_alone)
    why = f"{wording.listing(sorted(nodes))} cannot read {which}, and no other node has reported a problem"
    job.leave_out((record for record in job.roster.slots() if record.agent.node in nodes), why)
    return True


def _can_do_without(job: JobState, round: RoundState, nodes: set[str]) -> bool:
    """Whether a reserve elsewhere can help out, and those who are left are enough, and no fewer than those who go."""
    reserves = sum(not reserve.suspect and reserve.agent.node not in nodes for reserve in job.reserves)
    lost = sum(round.ranks_on[node] for node in nodes)
    least = max(lost, job.settings.min_world_size, job.settings.world_size_multiple_of)
    return reserves > 0 and round.size - lost + reserves >= least


def _is_excused(job: JobState, round: RoundState, plan: ResumePlan, cause: Fault) -> bool:
    """Whether something else than the checkpoint is to blame."""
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
    """Whether the loop breaker is soon to leave a slot out. Once that was in vain, the checkpoint is to blame."""
    if job.budget.furthest_step < 0:
        return False  # without steps it waits for many more failures
    record = round.seats.get(round.faults.attribute().cause.rank)
    return (
        record is not None
        and job.has_stand_in(record)
        and not any(LeftOut.FAILS in each.left_out for each in job.roster.slots())
    )


def set_aside(job: JobState, plan: ResumePlan, tiers: tuple[Tier, ...], why: str, cause: Fault) -> None:
    """Put what a round resumed from into quarantine, on `tiers`."""
    save = plan.resume.save
    record = job.saves.records.get(save)
    used = [tier for tier in tiers if (plan.resume.local if tier is Tier.LOCAL else plan.resume.durable)]
    for tier in used:
        if record is not None:
            record.on[tier].quarantined = True
    job.saves.suspicions.known.append(Suspicion(save, cause.signature, cause.step))
    where = " and ".join(tier.value for tier in used)
    job.tell(
        "struck",
        f"{save}, {where} tier, is quarantined, not deleted: {why} ({wording.what(cause, short=True)})",
        level="warning",
        step=save.step,
        tiers=[tier.value for tier in used],
    )


def _counts(cause: Fault) -> bool:
    if cause.peer_error:
        return False
    return cause.kind in _COUNT or (cause.kind is FaultKind.SIGNAL and cause.code in _CRASHES)
