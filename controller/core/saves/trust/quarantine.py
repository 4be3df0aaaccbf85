"""Quarantines a checkpoint that may make training fail, and lifts the quarantine if it does not.

`policies/retries/escalation.py` decides when. Rules:
1. A failure counts against a checkpoint only if the failed rank had begun to read it, the round saved no newer one,
   and bad state can cause such a failure: an exception, an exit, a failed health check or a crash. A SIGKILL, a lost
   node or a hang cannot come from a checkpoint. Reads by another loader than perdure's are not seen.
   An error in the code, of a file or of a loader, a lack of memory and an error after the training count only if they
   first occurred after that checkpoint was restored. Otherwise, repeated steps would only lead to the same error.
   A failed write of the script never counts, because a disk can fill up at any time. Nor does a failure of the
   infrastructure (`policies/retries/infrastructure.py`), or a framework's data that has ended or cannot be built.
2. A quarantine is an experiment, so it needs another tier or checkpoint to try. It is confirmed when the job gets
   further than before. Until then the checkpoint is not deleted, and the quarantine is lifted if the failure recurs
   without the checkpoint or the job stops or fails. A quarantine is not stored, so a later attempt judges for itself,
   however this one ends. It prefers that checkpoint to the lower steps that were saved meanwhile.
3. A checkpoint that a rank cannot read (RestoreError) is quarantined on all tiers, unless rule 4 applies.
4. A node with a broken file system can read no checkpoint. If a node fails to read two checkpoints, or the only one,
   and a hot spare on another node is available, the node is excluded and the quarantine is lifted. This does not apply
   if a remaining node also failed to read them, or a reader found them damaged. If node after node fails this way, the
   checkpoints are the cause after all, and no more spares are used up.
5. Quarantined periodic checkpoints are subject to `most_recent_k`, and RESCUES_KEPT quarantined rescues are kept.
   `checkpoint_io/storage/commits/quarantined.py` bounds those that a new checkpoint of the same step has replaced.
6. The checkpoints that the failed round has written descend from the restored one, so they share its quarantine, and
   leave it together with that one.
7. A quarantined checkpoint gets no final copy, and no commit is ordered for it (`ledger.py`), so the tracker file does
   not move to it. The tracker file is not moved back either.
"""

import signal

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.faults import LINK_FLAP, ErrorOrigin, Fault, FaultKind
from .....protocol.log_events.checkpoints import QuarantinedEvent, QuarantineLiftedEvent
from ...policies.placement import spares
from ...state import wording
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.resume_plan import ResumePlan
from ...state.round import RoundState
from ...state.saves import CheckpointRecord, Suspicion, TierState
from ...state.script_errors import is_unrelated_to_state
from .. import retention
from ..choose import fallbacks

_STATE_FAULTS = frozenset({FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.HEALTH_CHECK})
_CRASHES = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL})
_NEVER_FROM_STATE = frozenset(
    {ErrorOrigin.WRITE, ErrorOrigin.DATA_SETUP, ErrorOrigin.END_OF_DATA, ErrorOrigin.END_OF_STREAM}
)

RESTORE_ERROR = "RestoreError"

MAX_EXCLUSIONS = 3
"""How often nodes may be excluded for failing to read checkpoints, without progress in between."""

RESCUES_KEPT = 2
"""How many quarantined rescues stay on the durable tier for diagnosis."""


# ---- the evidence of the round that has just failed -----------------------------------------------------------


def may_come_from_state(cause: Fault) -> bool:
    # These are faults of another rank or of the network.
    if cause.peer_error or cause.error == LINK_FLAP:
        return False
    return cause.kind in _STATE_FAULTS or (cause.kind is FaultKind.SIGNAL and cause.code in _CRASHES)


def follows_restore(round: RoundState, cause: Fault) -> bool:
    """Whether the failed rank had begun to read the checkpoint of `round`."""
    has_entered = cause.entered and cause.round == round.index and not round.is_unmodified_script
    return round.resumes_from is not None and has_entered and not cause.before_restore


def note_error(job: JobState, cause: Fault) -> None:
    """Record the round's failure for `predates_restore`, if it is of a kind that does not point to the state."""
    round = job.round
    # The signature of a crash has no place, so it would also match a later crash in the restore.
    if cause.error == RESTORE_ERROR or cause.kind not in (FaultKind.EXCEPTION, FaultKind.EXIT):
        return
    phase = job.script.phase
    is_after_training = phase.is_finished and phase.round == round.index
    if cause.origin is None and not is_after_training and not is_unrelated_to_state(cause):
        return
    restored = None
    if follows_restore(round, cause):
        restored = round.resumed_step
    job.retries.note_error(cause.signature, restored)


def predates_restore(job: JobState, cause: Fault) -> bool:
    """Whether the failure has followed a restore, but is a recorded one that first occurred without that restore."""
    if not follows_restore(job.round, cause):
        return False
    return job.retries.has_occurred_without(cause.signature, _plan_of(job).resume.step)


def is_suspect(job: JobState, cause: Fault) -> bool:
    """Whether the round's failure counts against the checkpoint that it resumed from."""
    round = job.round
    if not follows_restore(round, cause) or not may_come_from_state(cause) or predates_restore(job, cause):
        return False
    if cause.origin in _NEVER_FROM_STATE and cause.error != RESTORE_ERROR:
        return False
    if cause.error == RESTORE_ERROR and (round.faults.lost_agents or round.checkpoints.saved_step >= 0):
        return False  # the shards may have been on the lost nodes, or the script was reading another checkpoint
    return round.checkpoints.saved_step <= _plan_of(job).resume.step


def is_unreadable(job: JobState, cause: Fault) -> bool:
    """Whether the round failed because a rank could not read its checkpoint."""
    return cause.error == RESTORE_ERROR and is_suspect(job, cause) and cause.step <= _plan_of(job).resume.step


def is_damaged(job: JobState) -> bool:
    """Whether the round's checkpoint has no sound copy. An absent node or a pending commit is no damage."""
    record = job.saves.records.get(_plan_of(job).resume.save)
    if record is None:
        return True
    has_durable_copy = record.durable.sound and not record.durable.bad_shards
    return not has_durable_copy and not record.local_is_good(frozenset(record.local.held))


def refuted_at(job: JobState, cause: Fault) -> int | None:
    """If the failure that caused a quarantine has recurred without that step's checkpoint, return its earlier step."""
    for suspicion in _unconfirmed(job):
        is_without_it = job.round.resumed_save != suspicion.save
        if is_without_it and not suspicion.is_unreadable and suspicion.signature == cause.signature:
            return suspicion.step
    return None


def note_progress(job: JobState) -> None:
    """Forget confirmed quarantines, and the read failures before a round that has trained."""
    suspicions = job.saves.suspicions
    suspicions.known = _unconfirmed(job)
    if job.budget.has_progressed or job.round.checkpoints.saved_step >= 0:
        suspicions.unread.clear()
        suspicions.exclusion_count = 0


def _unconfirmed(job: JobState) -> list[Suspicion]:
    return [suspicion for suspicion in job.saves.suspicions.known if not job.has_advanced(suspicion.reached)]


def _plan_of(job: JobState) -> ResumePlan:
    assert job.round.resumes_from is not None, "only a round that has a checkpoint gives evidence against one"
    return job.round.resumes_from


# ---- imposing a quarantine ------------------------------------------------------------------------------------


def count_fallbacks(job: JobState) -> int:
    """Return how many of these exist: another tier of the round's checkpoint, and another checkpoint."""
    resume = _plan_of(job).resume
    return (resume.local and resume.durable) + _has_older_state(job)


def _has_older_state(job: JobState) -> bool:
    """Whether another checkpoint is usable, or the job would have started from scratch but for its rescues."""
    records = (record for record in job.saves.records.values() if record.function == job.completed)
    saved = [record for record in records if record.was_saved]
    return bool(fallbacks(job, _plan_of(job).resume.save)) or all(record.is_extra for record in saved)


def fall_back(job: JobState, cause: Fault) -> None:
    """Quarantine the round's checkpoint on the tier that it used, or on both if one restart is left for another one."""
    plan = _plan_of(job)
    is_last = job.budget.restarts_left(job.settings) <= 1 and _has_older_state(job)
    why = f"{job.budget.streak.after_restore} rounds that restored it failed in the same way"
    _note_suspicion(job, cause, is_unreadable=False)
    quarantine_checkpoint(job, plan, tuple(Tier) if is_last else (plan.tier,), why, cause)


def set_aside_after(job: JobState, step: int, cause: Fault) -> None:
    """Quarantine the round's checkpoint and the others that would win over the one of `step` in `save`."""
    plan = _plan_of(job)
    _note_suspicion(job, cause, is_unreadable=False)
    quarantine_checkpoint(job, plan, tuple(Tier), "its resume was wrong", cause)
    for record in fallbacks(job, plan.resume.save):
        if record.step > step or (record.step == step and record.is_untracked):
            extend(job, plan.resume.save, record, f"it is not in `save` either, and later than step {step}")


def skip_unreadable(job: JobState, cause: Fault) -> None:
    """Quarantine the checkpoint that the round could not read, or exclude the nodes that could not read it."""
    plan = _plan_of(job)
    if _exclude_failed_readers(job, job.round, plan):
        return
    if not is_damaged(job):
        _note_suspicion(job, cause, is_unreadable=True)
    quarantine_checkpoint(job, plan, tuple(Tier), "a rank could not read it", cause)


def _note_suspicion(job: JobState, cause: Fault, *, is_unreadable: bool) -> None:
    save = _plan_of(job).resume.save
    suspicion = Suspicion(save, cause.signature, job.budget.streak.step, is_unreadable, job.progress)
    job.saves.suspicions.known.append(suspicion)


def _exclude_failed_readers(job: JobState, round: RoundState, plan: ResumePlan) -> bool:
    """Exclude the nodes that could not read a checkpoint, if they seem to be at fault. Return whether it did."""
    save = plan.resume.save
    records = job.saves.records
    suspicions = job.saves.suspicions
    unread = suspicions.unread
    if not plan.resume.durable or save not in records or not records[save].durable_is_good:
        return False  # not on the durable tier, or already known to be unusable
    if records[save].is_untracked:
        return False  # the framework has another checkpoint to try
    failed = {
        f.rank for f in round.faults.reports.values() if f.fault.error == RESTORE_ERROR and f.rank in round.assignments
    }
    nodes = {round.assignments[rank].node for rank in failed}
    unread.setdefault(save, set()).update(nodes)
    only_these_nodes = [unread_save for unread_save, readers in unread.items() if readers <= nodes]
    # A single unreadable checkpoint may itself be the cause, so try another one first if there is one.
    if save not in only_these_nodes or (len(only_these_nodes) < 2 and fallbacks(job, save)):
        return False
    slots = [record for record in job.roster.slots() if record.node in nodes]
    if suspicions.exclusion_count == MAX_EXCLUSIONS or nodes.issuperset(spares.spare_nodes(job)):
        return False
    # A job that may shrink does so, but not by more than half.
    least = max(sum(round.ranks_on[node] for node in nodes), job.least_size, job.settings.world_size_multiple_of)
    if not spares.can_replace(job, slots, Reason.KEEPS_FAILING, size=least):
        return False
    for unread_save in only_these_nodes:
        if unread_save in records:
            _release(job, records[unread_save], "the nodes that could not read it are excluded")
    suspicions.exclusion_count += 1
    assert suspicions.exclusion_count <= MAX_EXCLUSIONS, "no more spares are used up once the limit is reached"
    # Forget the excluded nodes, so that the next node with a broken file system counts as the first.
    suspicions.unread = {unread_save: rest for unread_save, readers in unread.items() if (rest := readers - nodes)}
    which = " and ".join(str(unread_save) for unread_save in only_these_nodes)
    why = f"{wording.listing(sorted(nodes))} cannot read {which}, and no other node has reported a problem"
    job.exclude(slots, why)
    return True


def quarantine_checkpoint(job: JobState, plan: ResumePlan, tiers: tuple[Tier, ...], why: str, cause: Fault) -> None:
    """Quarantine the checkpoint of `plan` on those of `tiers` that the round used, and the round's own ones."""
    save = plan.resume.save
    record = job.saves.records.get(save)
    is_durable = plan.resume.durable or (record is not None and record.durable.in_use and save in plan.resume.carried)
    was_used = {Tier.LOCAL: plan.resume.local, Tier.DURABLE: is_durable}
    used = [tier for tier in tiers if was_used[tier]]
    for tier in used:
        if record is not None:
            record.on[tier].quarantined = True
    where = ""
    if job.has_local_tier:
        where = f", {' and '.join(tier.value for tier in used)} tier,"
    job.log(
        QuarantinedEvent(
            f"{save}{where} is quarantined, not deleted: {why} ({wording.what(cause, short=True)})",
            level="warning",
            step=save.step,
            tiers=[tier.value for tier in used],
        )
    )
    for successor in job.saves.records.values():
        if job.is_of_round(successor.save):
            extend(job, save, successor, f"it descends from {save}")
    _drop_old_rescues(job)


def extend(job: JobState, save: SaveId, record: CheckpointRecord, why: str) -> None:
    """Let `record` share the quarantine of `save`, on both tiers."""
    if record.local.quarantined and record.durable.quarantined:
        return
    record.quarantined_with = save
    record.local.quarantined = True
    record.durable.quarantined = True
    tiers = [tier.value for tier, on in record.on.items() if on.is_present]
    if tiers and record.was_saved:
        text = f"{record.save} is quarantined too: {why}"
        job.log(QuarantinedEvent(text, level="warning", step=record.step, tiers=tiers, with_step=save.step))


def note_fallback(job: JobState, plan: ResumePlan | None) -> None:
    """Before a round saves steps below a checkpoint that may leave its quarantine, record that they abandon nothing."""
    step = -1 if plan is None else plan.resume.step
    for record in job.saves.records.values():
        if record.step > step and retention.may_leave_quarantine(job, record):
            job.training.note_repeating(record, job.attempt_id)


def _drop_old_rescues(job: JobState) -> None:
    rescues = [r for r in job.saves.records.values() if r.is_extra and r.durable.quarantined and not r.durable.dropped]
    # An unconfirmed quarantine may be lifted, and the checkpoint is then needed again.
    for record in sorted(rescues, key=lambda record: record.age)[:-RESCUES_KEPT]:
        if not retention.may_leave_quarantine(job, record):
            retention.drop(job, record, Tier.DURABLE)


# ---- lifting a quarantine -------------------------------------------------------------------------------------


def lift(job: JobState, why: str, *, unreadable: bool = True) -> bool:
    """Lift the quarantines that are not confirmed. Return whether there were any.

    unreadable: include the checkpoints that ranks could not read.
    """
    suspicions = job.saves.suspicions
    unread = {suspicion.save for suspicion in suspicions.known if suspicion.is_unreadable}
    lifted = sorted({suspicion.save for suspicion in _unconfirmed(job) if unreadable or suspicion.save not in unread})
    suspicions.known = [suspicion for suspicion in suspicions.known if suspicion.save not in lifted]
    for record in filter(None, map(job.saves.records.get, lifted)):
        _release(job, record, why)
    return bool(lifted)


def _release(job: JobState, record: CheckpointRecord, why: str) -> None:
    """Make a quarantined checkpoint usable again, and those that share its quarantine."""
    successors = [other for other in job.saves.records.values() if other.quarantined_with == record.save]
    for released in (record, *successors):
        _release_one(job, released, why)


def _release_one(job: JobState, record: CheckpointRecord, why: str) -> None:
    """Make a quarantined checkpoint usable again. Delete it if the job has committed its step again since."""
    tiers = [tier for tier, on in record.on.items() if on.quarantined and on.is_present]
    if not tiers:
        return
    record.quarantined_with = None
    record.local.quarantined = record.durable.quarantined = False
    text = f"the quarantine of {record.save} is lifted: {why}"
    job.log(QuarantineLiftedEvent(text, level="warning", step=record.step, tiers=[tier.value for tier in tiers]))
    is_saved_again = any(other.durable_is_good for other in job.saves.of_step(record.step))
    if record.durable.state is TierState.REPLACED and is_saved_again:
        retention.drop(job, record, Tier.DURABLE)
