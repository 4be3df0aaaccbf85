"""Bounds the controller's records of checkpoints, so that a checkpoint costs the same on any day of a job.

Forgetting deletes no file. The controller forgets:

* a checkpoint that is deleted from both tiers, except the last few of the round, on which ranks may still report;
* an old committed checkpoint, if `most_recent_k` is off and all of them stay on disk. `resume_candidates` selects those
  that a round may still resume from. If a new checkpoint has the step of a forgotten one, its commit finds the
  forgotten one in the directory, and the ledger then handles the conflict.
"""

from .....protocol.checkpoints import RESUME_CANDIDATES, SaveId, Tier, resume_candidates
from .....protocol.host.grouping import grouped
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord, TierState
from ..trust import divergence
from . import kept

DELETED_RECORDS = 8
"""The number of the current round's deleted checkpoints whose records stay."""


def forget_deleted(job: JobState) -> None:
    """Remove the records of checkpoints that neither tier keeps. Pending local deletions do not need a record."""
    gone = [record for record in job.saves.records.values() if _is_gone(record)]
    current = [record for record in gone if job.is_of_round(record.save)]
    kept = {record.save for record in current[-DELETED_RECORDS:]}
    for record in gone:
        if record.save not in kept:
            job.saves.forget(record)


def forget_if_deleted(job: JobState, record: CheckpointRecord) -> None:
    if _is_gone(record):
        job.saves.forget(record)


def _is_gone(record: CheckpointRecord) -> bool:
    tiers = (record.durable, record.local)
    # The record is all that says that the files on the tier are damaged.
    is_damaged = any((tier.bad or tier.bad_shards) and not tier.dropped for tier in tiers)
    return not (record.durable.in_use or record.local.is_present or is_damaged)


def forget_old_commits(job: JobState) -> None:
    """Remove the records of old checkpoints that stay on the durable tier, because `most_recent_k` is off."""
    if job.settings.most_recent_k is not None or len(job.saves.records) <= RESUME_CANDIDATES:
        return
    by_function = grouped((record.function, record) for record in job.saves.records.values())
    for records in by_function.values():
        for record in _old(job, records):
            job.saves.forget(record)


def _old(job: JobState, records: list[CheckpointRecord]) -> list[CheckpointRecord]:
    """Return those of one function's checkpoints that no decision depends on any more."""
    good = sorted((record for record in records if record.durable_is_good), key=lambda record: record.age)
    if len(good) <= RESUME_CANDIDATES:
        return []
    recent = good[-RESUME_CANDIDATES:]
    lowest_step = min(record.step for record in recent)
    needed = resume_candidates((record.save for record in good), youngest=job.attempt_id, step=job.settings.ckpt_step)
    on_branch = (record.save for record in good if not job.training.abandons(record))
    needed |= resume_candidates(on_branch, youngest=job.attempt_id)
    needed |= _needed_for_mismatch(job, good)
    if last_good := divergence.last_good(job, good[0].function, Tier.DURABLE):
        needed.add(last_good.save)
    requested_steps = {pending.request.step for pending in job.operator.pending}
    needed |= {record.save for record in good if record.step in requested_steps}

    def may_forget(record: CheckpointRecord) -> bool:
        if record.age >= recent[0].age or record.save in needed or record.local.is_present:
            return False
        if record.is_kept and job.settings.newest_kept and not kept.is_multiple(job, record):
            return False  # it is deleted if it loses its mark
        if record.durable_is_good:
            return True
        # A later scan would report a forgotten quarantined checkpoint as good, so its step must be unable to win.
        return record.step < lowest_step and _is_settled(record)

    return [record for record in records if may_forget(record)]


def _is_settled(record: CheckpointRecord) -> bool:
    """Whether the durable checkpoint is unusable, and stays on disk without a pending order."""
    durable = record.durable
    return not durable.dropped and (durable.bad or durable.state in (TierState.COMMITTED, TierState.REPLACED))


def _needed_for_mismatch(job: JobState, good: list[CheckpointRecord]) -> set[SaveId]:
    """Return the checkpoints that a replica mismatch would delete or fall back to. `good` is sorted oldest first."""
    interval = job.settings.replica_check_interval
    if not interval or job.replicas_drift:
        return set()
    agreed_step = job.round.validation.agreed_step
    if agreed_step < 0:  # the replicas have not agreed in this round yet
        agreed_step = good[-1].step - interval
    since = agreed_step - interval
    earlier = [record.save for record in good if record.step < since]
    certified = [record.save for record in good if record.certified]
    return {*earlier[-1:], *certified[-1:], *(record.save for record in good if record.ours and record.step >= since)}


def was_deleted(job: JobState, save: SaveId, tier: Tier) -> bool:
    """Whether the deletion of a checkpoint from `tier` has been ordered.

    Only the latest deletions are listed. A local checkpoint that is older than all of those has been superseded.
    """
    saves = job.saves
    if (save, tier) in saves.dropped:
        return True
    if (record := saves.records.get(save)) is not None:
        return record.on[tier].dropped
    # Only this job's local checkpoints are known to be deleted in the order of their age.
    if (
        tier is Tier.DURABLE
        or save.attempt_id != job.attempt_id
        or saves.last_local is None
        or not saves.last_local.ours
    ):
        return False
    last = saves.last_local.save
    return (save.round, save.step) < min(saves.unlisted_local, (last.round, last.step))
