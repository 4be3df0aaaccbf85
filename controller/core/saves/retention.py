"""Decides which checkpoints to delete: superseded ones, those that can never complete, and those that reappear.

The newest usable checkpoints are kept, by age rather than by step. A bad checkpoint never counts as one of them, and
the last usable one is always kept, like the durable one that a later attempt would resume from. The checkpoint that
the current round resumed from is kept until the round has saved one itself, because a rank may still be reading it. If
model replicas are compared, the fallback for the next mismatch is also kept (`certification.py`). On the durable tier
these rules apply to each resilient function separately, because a resubmitted job runs through all of them.

On the local tier, a checkpoint kept for its copies (`shard_replication.py`) takes the place of the second newest.
There are thus more than two only while replication is in progress. With little room, the optional tier keeps
fewer (`tight_tier.py`).

An extra checkpoint, such as a rescue (`CheckpointKind`), is kept in addition to these, until there is a newer one. A
newer rescue counts only once the ranks have passed their health checks. Milestones, kept checkpoints (`kept.py`), and
those in a directory that the job has left (`policies/requests/directory_move.py`), always stay. So does one that an
array element has inherited from a killed sibling (`inherited.py`), and the last one before a GPU's memory error
(`preventive_moves.py`). An earlier job's extra checkpoint is retained like a regular one, but it displaces only
its like (`extras.py`). The final copy and its original stay, because it has the highest step even if it is not the
newest. The original of an earlier copy stays while it is read, unless the tier is tight.

While the loss is not finite, the last good checkpoint stays too, whatever its kind (`divergence.py`). On the local
tier, it takes the place of the second newest. With `most_recent_k = 1`, the previous durable checkpoint may yet turn
out to be that one. Its deletion is therefore postponed until the next step's loss is known, or the job ends.

The checkpoint before the latest inexact resume stays in the same way, and nothing is deleted while a resume may yet be
proven wrong (`policies/results/resume_checks.py`).
"""

from itertools import chain

from ....protocol.checkpoints import SaveId, SaveReport, Tier
from ..state.job_state import JobState
from ..state.phase import ENDING, IN_THE_FUNCTION
from ..state.saves import Age, CheckpointRecord, OnTier, TierState
from . import orders, safety
from .ownership import inherited
from .resume import partial_checkpoints
from .tiers import shard_replication, tight_tier
from .tracking import extras, kept, record_limits
from .trust import divergence

LOCAL_KEPT = 2
"""Complete checkpoints kept on the local tier. Two, because the newest may turn out to be bad."""


def drop(job: JobState, record: CheckpointRecord, tier: Tier) -> None:
    """Order the deletion of a checkpoint from `tier`. No round will resume from it there."""
    if tier is Tier.DURABLE and record.durable.state is TierState.COMMITTED:
        record.is_distrusted = True
    record.on[tier].drop()
    orders.end_carry(job, record.save, tier)
    job.saves.note_dropped(record.save, tier, job.attempt_id)
    if tier is Tier.DURABLE:
        orders.end_commit(job, record.save)
        orders.end_certification(job, record.save)
        orders.prune_durable(job, record.save)
        return
    orders.stop_replicating(job, lambda order: order.save == record.save)
    for node in dict.fromkeys(chain.from_iterable(record.local.holders.values())):
        orders.prune_local(job, record.save, node)


def drop_everywhere(job: JobState, record: CheckpointRecord) -> None:
    """Drop the checkpoint on every tier on which it is present."""
    for tier, on_tier in record.on.items():
        if on_tier.is_present:
            drop(job, record, tier)


def drop_again(job: JobState, report: SaveReport) -> None:
    """Order another deletion, because files of a deleted checkpoint have reappeared."""
    if report.tier is Tier.DURABLE:
        orders.prune_durable(job, report.save)
    else:
        orders.prune_local(job, report.save, report.node)


def is_being_deleted(job: JobState, save: SaveId, tier: Tier) -> bool:
    """Whether an agent that is not lost has yet to delete the checkpoint from `tier`."""
    if tier is Tier.DURABLE:
        return save in job.saves.durable_prunes
    nodes = (node for node, saves in job.saves.local_prunes.items() if save in saves)
    return any(not agent.lost for node in nodes for agent in job.roster.on_node(node))


def reopen(job: JobState, save: SaveId, tier: Tier) -> None:
    """Let the ranks write a checkpoint again whose deletion from `tier` has finished."""
    job.saves.dropped.pop((save, tier), None)
    record = job.saves.records.get(save)
    if record is not None:
        record.on[tier] = OnTier()
        record.local = record.on[Tier.LOCAL]
        record.durable = record.on[Tier.DURABLE]
        record.reported_at = None
        record.pending_ranks = []


def drop_unfinished(job: JobState) -> None:
    """Delete the unfinished checkpoints of earlier rounds. Called when a new round is planned."""
    earlier = [record for record in job.saves.records.values() if is_over(job, record.save)]
    for record in (record for record in earlier if not job.copy.is_copying(record.save)):
        for tier, on_tier in record.on.items():
            if on_tier.is_present and not (on_tier.complete or on_tier.is_carried):
                drop(job, record, tier)
    record_limits.forget_deleted(job)
    record_limits.forget_old_commits(job)


def is_over(job: JobState, save: SaveId) -> bool:
    """Whether the checkpoint `save` belongs to an earlier round of this job."""
    is_before_rollback = 0 < job.training.first_attempt_id <= save.attempt_id < job.attempt_id
    return is_before_rollback or (save.attempt_id == job.attempt_id and save.round < job.round.index)


def pruned(job: JobState, report: SaveReport) -> None:
    """Handle a report that a checkpoint daemon has deleted its part of a checkpoint."""
    orders.end_prune(job, report.save, report.tier, report.node)
    record = job.saves.records.get(report.save)
    if record is None:
        return
    if report.tier is Tier.DURABLE:
        record.durable.move_to(TierState.DELETED)
        record.durable = record.on[Tier.DURABLE] = OnTier(TierState.DELETED)  # forget its shards and failures
        job.saves.note_dropped(report.save, Tier.DURABLE, job.attempt_id)
    else:
        record.leave_node(report.node)
    # Ranks of the current round may still report on the checkpoint, so its record stays for now.
    if not record.local.held and (is_over(job, record.save) or record.save.attempt_id != job.attempt_id):
        record_limits.forget_if_deleted(job, record)


# ---- superseded checkpoints -----------------------------------------------------------------------------------


def drop_superseded(job: JobState, tier: Tier) -> None:
    """Delete superseded checkpoints from `tier`, except while a round may yet resume from any of them."""
    divergence.publish(job)
    if not job.round.assignments or job.operator.tentative_rollback is not None:
        return
    if job.round.rescue.step >= 0 and not job.round.rescue.is_checked:
        return  # a failed health check may still delete the rescue, so the rescue must not displace anything
    if job.round.standbys.ranks and not job.round.standbys.is_checked:
        return  # likewise, evidence of wrong results may still delete a standby checkpoint
    if job.phase in ENDING and job.closed is job.round:
        return  # a late commit of a fallback must not displace the higher step whose quarantine has just been lifted
    if job.phase in IN_THE_FUNCTION and job.round.resume.may_be_discarded:
        job.round.resume.has_held_retention = True
        return
    if tier is Tier.DURABLE:
        surplus = _durable_surplus(job)
        postponed = _postpone_one(job, surplus)
        for record in surplus:
            if record is not postponed:
                _retire(job, record)
        return
    for record in _local_surplus(job):
        shard_replication.log_lag(job, record)
        if record.is_partial and not record.local_is_good(job.daemons.reachable()):
            partial_checkpoints.log_deletion(job, record)
        drop(job, record, tier)


def _postpone_one(job: JobState, surplus: list[CheckpointRecord]) -> CheckpointRecord | None:
    """Note and return the superseded checkpoint that would be the last good one if the next loss were not finite."""
    losses = job.training.losses
    losses.postponed = None
    if job.settings.newest_kept != 1 or not surplus:
        return None
    good = [record for record in job.saves.records.values() if record.durable_is_good]
    newest = max((record for record in good if not record.is_extra), key=lambda record: record.age, default=None)
    if newest is None or not divergence.awaits_loss(job, newest.save):
        return None
    if divergence.last_good(job, newest.function, Tier.DURABLE) is not None:
        return None
    earlier = [record for record in good if record.function == newest.function and record.step < newest.step]
    for previous in _newest_first(job, earlier)[:1]:
        if any(record is previous for record in surplus):
            losses.postponed = previous.save, newest.save
            return previous
    return None


def drop_postponed(job: JobState) -> bool:
    """Delete the checkpoint that has waited for a loss, unless that loss or a fault has made it necessary."""
    losses = job.training.losses
    assert losses.postponed is not None, "the rule runs only for a postponed deletion"
    previous, newest = losses.postponed
    if divergence.awaits_loss(job, newest) or job.operator.tentative_rollback is not None:
        return False
    losses.postponed = None
    divergence.publish(job)
    for record in _durable_surplus(job):
        if record.save == previous:
            _retire(job, record)
    return False


def _retire(job: JobState, record: CheckpointRecord) -> None:
    record.is_superseded = record.durable_is_good
    drop(job, record, Tier.DURABLE)
    record.is_distrusted = False


def take_back_superseded(job: JobState) -> None:
    """Withdraw the pending deletions of checkpoints whose only successors in `save` have proved damaged.

    A deletion may still finish. The restore then fails, as for any checkpoint that lacks files.
    """
    records = job.saves.records.values()
    damaged = [each for each in records if each.durable.is_present and (each.durable.bad or each.durable.bad_shards)]
    retired = [each for each in records if each.is_superseded and each.durable.state is TierState.RETIRED]
    good_step = max((each.step for each in safety.on_branch(job, job.completed) if each.durable_is_good), default=-1)
    for record in retired:
        if record.step <= good_step or not any(other.step > record.step for other in damaged):
            continue
        _withdraw_deletion(job, record)


def _withdraw_deletion(job: JobState, record: CheckpointRecord) -> None:
    record.is_superseded = False
    record.durable.move_to(TierState.COMMITTED)
    job.saves.dropped.pop((record.save, Tier.DURABLE), None)
    orders.end_prune(job, record.save, Tier.DURABLE, "")


def found_kept(job: JobState, report: SaveReport) -> None:
    """Handle a report that a checkpoint daemon has not deleted a checkpoint, because a user has marked it as kept."""
    if report.save not in job.saves.durable_prunes:
        return  # a repeated report
    record = job.saves.records.get(report.save)
    if record is None or record.is_distrusted or record.durable.state is not TierState.RETIRED:
        pruned(job, report)  # the files stay, but this job has no use for them
        return
    record.is_kept = True
    _withdraw_deletion(job, record)


def found_unmarked(job: JobState, report: SaveReport) -> None:
    """Handle a report that a user has removed a checkpoint's mark. The commit that follows applies the retention."""
    record = job.saves.records.get(report.save)
    if record is not None:
        record.is_kept = False


def _durable_surplus(job: JobState) -> list[CheckpointRecord]:
    """Return the superseded checkpoints on the durable tier."""
    exempt = {*inherited.exempt(job, Tier.DURABLE), job.preventive.before_memory_error, job.resumes.before_inexact}
    present: list[CheckpointRecord] = []
    for record in job.saves.records.values():
        is_uncounted = record.is_kept and not kept.is_multiple(job, record)  # a milestone counts while it is new
        always_stays = record.is_committed and (is_uncounted or job.former_directory(record.save))
        if record.durable.is_present and not always_stays and record.save not in exempt:
            present.append(record)
    surplus: list[CheckpointRecord] = []
    for function in {record.function for record in present}:
        own = [record for record in present if record.function == function]
        last_good = divergence.last_good(job, function, Tier.DURABLE)
        # A younger checkpoint has a lower step if a fallback has written it.
        highest = next((record for record in safety.on_branch(job, function) if record.durable_is_good), None)
        superseded = _surplus_of_function(job, own)
        surplus += [record for record in superseded if record is not last_good and record is not highest]
    return surplus


def _surplus_of_function(job: JobState, present: list[CheckpointRecord]) -> list[CheckpointRecord]:
    """Return the superseded ones among the durable checkpoints of one resilient function."""
    good = _newest_first(job, [record for record in present if record.durable_is_good])
    old_extras = [record for record in _superseded_extras(job, good) if not kept.is_multiple(job, record)]
    regular = [record for record in good if not record.is_extra]
    if not regular:
        return old_extras
    newest = regular[: job.settings.newest_kept]  # None: all of them
    displacing = [record for record in regular if extras.displaces_regular(record)]
    kept_saves = {record.save for record in newest}
    fallback = _mismatch_fallback(job, regular)
    committing_steps = {save.step for save in job.saves.commits}

    def is_surplus(record: CheckpointRecord) -> bool:
        if record.is_extra and record.durable_is_good:
            return False  # decided above
        if record.save in kept_saves or record is fallback or kept.is_spared(job, record):
            return False
        if _may_be_in_use(job, record):
            return False
        # It is being committed, or may be queued behind another commit of its step.
        if record.step in committing_steps and not record.is_committed:
            return False
        if record.durable.complete and record.durable.state is not TierState.COMMIT_FAILED:
            return _is_displaced(job, record, by=displacing if extras.displaces_regular(record) else regular)
        # It is unfinished or could not be committed, so it does not count towards `most_recent_k`.
        return record.age < regular[0].age and not _is_in_flight(job, record, record.durable)

    return old_extras + [record for record in present if is_surplus(record)]


def _is_displaced(job: JobState, record: CheckpointRecord, *, by: list[CheckpointRecord]) -> bool:
    """Whether `most_recent_k` of the checkpoints `by`, which are sorted newest first, are newer than `record`."""
    count = job.settings.newest_kept
    return count is not None and len(by) >= count and _worth(job, record) < _worth(job, by[count - 1])


def _worth(job: JobState, record: CheckpointRecord) -> tuple[bool, Age]:
    """Return a key that is greater for the checkpoints to keep. No round can fall back to an abandoned one."""
    return not job.training.abandons(record), record.age


def _newest_first(job: JobState, records: list[CheckpointRecord]) -> list[CheckpointRecord]:
    return sorted(records, key=lambda record: _worth(job, record), reverse=True)


def _superseded_extras(job: JobState, good: list[CheckpointRecord]) -> list[CheckpointRecord]:
    """Return the extra checkpoints that a newer checkpoint has superseded. `good` is sorted newest first."""
    return [record for record in good[1:] if record.is_extra and not _may_be_in_use(job, record)]


def _local_surplus(job: JobState) -> list[CheckpointRecord]:
    """Return the superseded checkpoints on the local tier."""
    exempt = inherited.exempt(job, Tier.LOCAL)
    present = [record for record in job.saves.records.values() if record.local.is_present and record.save not in exempt]
    reachable = job.daemons.reachable()
    good = _newest_first(job, [record for record in present if record.local_is_good(reachable)])
    last_good = None
    if good:
        spared = (record for record in good if record.save == job.resumes.before_inexact and not record.durable_is_good)
        last_good = divergence.last_good(job, good[0].function, Tier.LOCAL) or next(spared, None)
    if tight_tier.may_make_room(job):
        return _surplus_of_tight_tier(job, [record for record in present if record is not last_good], good)
    old_extras = [record for record in _superseded_extras(job, good) if record is not last_good]
    regular = [record for record in good if not record.is_extra]
    if len(regular) < LOCAL_KEPT:
        return old_extras
    needed = {record.save for record in (regular[0], *shard_replication.kept_for_node_loss(job, regular))}
    if last_good is not None:
        needed.add(last_good.save)
    optional = [record.save for record in regular if record.save not in needed]
    displaced = optional[max(LOCAL_KEPT - len(needed), 0) :]
    # A durable tier keeps the fallback if there is one, because local storage has no room for a third checkpoint.
    fallback = None
    if job.settings.save is None:
        fallback = _mismatch_fallback(job, regular)

    def is_surplus(record: CheckpointRecord) -> bool:
        if any(record is extra for extra in old_extras):
            return False  # decided above
        if record.save not in displaced and record.age >= regular[LOCAL_KEPT - 1].age:
            return False
        if record.save in needed or record is fallback:
            return False
        return not _may_be_in_use(job, record) and not _is_in_flight(job, record, record.local)

    return old_extras + [record for record in present if is_surplus(record)]


def _surplus_of_tight_tier(
    job: JobState, present: list[CheckpointRecord], good: list[CheckpointRecord]
) -> list[CheckpointRecord]:
    """Return all that is not needed or being written, including checkpoints that have lost shards with a node."""
    needed = tight_tier.needed(job, good)

    def is_surplus(record: CheckpointRecord) -> bool:
        is_being_written = record.local.is_carried or (job.is_of_round(record.save) and not record.local.complete)
        return record.save not in needed and not is_being_written and not _may_be_in_use(job, record)

    return [record for record in present if is_surplus(record)]


def _mismatch_fallback(job: JobState, good: list[CheckpointRecord]) -> CheckpointRecord | None:
    """Return the checkpoint to fall back to if data-parallel replicas differ. `good` is sorted newest first."""
    agreed_step = job.round.validation.agreed_step
    agreed = [record for record in good if is_recent_history(job, record) and record.step < agreed_step]
    certified = [record for record in agreed if record.certified]
    return next(iter(certified or agreed), None)


def is_recent_history(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the checkpoint was written by the current or previous round, or the current round resumed from it."""
    save = record.save
    is_recent = save.attempt_id == job.attempt_id and save.round >= job.round.index - 1
    return is_recent or job.round.resumed_save == save


def _may_be_in_use(job: JobState, record: CheckpointRecord) -> bool:
    """Whether a rank, a rollback or a copy to `save` may need the checkpoint, or its quarantine may be lifted."""
    if record is job.copy.record and (job.copy.is_final or (job.copy.is_active and not tight_tier.may_make_room(job))):
        return True
    if any(pending.request.step == record.step and not pending.is_applied for pending in job.operator.pending):
        return True
    if may_leave_quarantine(job, record):
        return True
    has_trained = job.round.checkpoints.saved_step >= 0 or job.round.rescue.step >= 0
    if has_trained or job.round.standbys.ranks:
        return False
    return job.round.resumed_save == record.save


def may_leave_quarantine(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the checkpoint has a quarantine, or shares one, that may still be lifted."""
    suspects = job.saves.suspicions.known  # a stop ends the function without confirming anything
    if job.stop.request is None:
        suspects = [each for each in job.saves.suspicions.known if not job.has_advanced(each.reached)]
    return any(suspicion.save in (record.save, record.quarantined_with) for suspicion in suspects)


def _is_in_flight(job: JobState, record: CheckpointRecord, tier: OnTier) -> bool:
    """Whether the checkpoint may still complete on `tier`."""
    if tier.is_carried and not record.is_extra:
        return True
    is_of_round = job.is_of_round(record.save)
    return is_of_round and not tier.complete and not tier.failures
