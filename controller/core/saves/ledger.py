"""Processes checkpoint reports, detects complete checkpoints, and orders their commits.

Rules:
1. A shard counts only during its own round, unless its write is carried (`carried_writes.py`). When the next round is
   planned, other unfinished checkpoints are deleted, and late reports cannot complete them. Ordered commits remain.
2. Reports may arrive in any order, twice, or late. A dropped checkpoint that reappears is deleted again.
3. A node's shards are remembered until its agent is replaced by a new process, which then reports its own inventory.
4. Each resilient function commits a step at most once.
5. Each checkpoint produces one log line, however many ranks report on it.
6. A checkpoint below the step that its round resumes from never completes (`lower_steps.py`).
7. A rescue may write a shard again that has failed or is lost. Other versions of a local shard are then deleted.
"""

from functools import partial

from msgspec.structs import replace

from ....protocol.checkpoints import CommitOrder, SaveEvent, SaveId, SaveReport, ShardFailure, Tier, checkpoint_digest
from ....protocol.host.text import counted, size
from ....protocol.log_events.checkpoints import (
    BadSaveEvent,
    CheckpointEvent,
    CommitFailedEvent,
    CommitWithheldEvent,
    LocalSaveEvent,
    NameTakenEvent,
    SaveFailedEvent,
    SaveReplacedEvent,
    SuperfluousEvent,
)
from ..state import wording
from ..state.events import InventoryReceived, SavesReported
from ..state.job_state import JobState
from ..state.operator import RequestPhase
from ..state.roster import AgentRecord
from ..state.round import RoundState
from ..state.saves import CheckpointKind, CheckpointRecord, PendingCommit, TierState
from . import orders, retention
from .after_fault import carried_writes, relays, standbys, writes
from .tiers import disk_space, durable_copy, replication_time, shard_replication, spills, untracked
from .tracking import (
    cancellation,
    extras,
    kept,
    lead_time,
    local_log,
    lower_steps,
    node_failures,
    notices,
    outcomes,
    progress,
    record_limits,
    repeated_save,
    speeds,
)
from .trust import certification

MAX_LOGGED_ERRORS = 4
"""Distinct errors logged per checkpoint and tier. Errors that name a file differ for every rank."""


def on_saves(job: JobState, event: SavesReported) -> None:
    """Apply what an agent's ranks and checkpoint daemon have reported."""
    agent = job.roster.agents.get(event.agent)
    if agent is not None:
        take(job, agent, event.reports, from_scan=False)


def on_inventory(job: JobState, event: InventoryReceived) -> None:
    """Apply a part of the inventory that an agent's checkpoint daemon has found in its initial scan."""
    agent = job.roster.agents.get(event.agent)
    if agent is None:
        return
    job.roster.found(agent, event.address, durable=event.durable, last=event.last)
    take(job, agent, event.reports, from_scan=True)
    job.touch(agent)
    if event.last and job.operator.values.get("most_recent_k"):  # the scan lists the old checkpoints only now
        retention.drop_superseded(job, Tier.DURABLE)


def take(job: JobState, agent: AgentRecord, reports: tuple[SaveReport, ...], *, from_scan: bool) -> None:
    """Apply an agent's reports about checkpoints. from_scan: they come from its daemon's initial scan."""
    known_count = len(job.saves.records)
    for report in relays.translate(job, agent, outcomes.take_drop_ins(job, reports)):
        match report.event:
            case SaveEvent.WRITTEN | SaveEvent.FAILED | SaveEvent.PROGRESS:
                _take_shard(job, report, agent, from_scan=from_scan)
            case SaveEvent.BAD:
                _bad(job, report)
            case SaveEvent.COMMITTED:
                _committed(job, report, agent, from_scan=from_scan)
            case SaveEvent.DELAYED | SaveEvent.COMMIT_FAILED:
                _commit_failed(job, report, agent, from_scan=from_scan)
            case SaveEvent.CERTIFIED:
                _certified(job, report)
            case SaveEvent.PRUNED:
                retention.pruned(job, report)
            case SaveEvent.KEPT:
                retention.found_kept(job, report)
            case SaveEvent.UNMARKED:
                retention.found_unmarked(job, report)
            case SaveEvent.ROLLED_BACK:
                job.training.stored_attempt_id = max(job.training.stored_attempt_id, report.save.attempt_id)
            case SaveEvent.STARTED:
                _started(job, report)
    # Forgetting scans all records, so it runs once per new checkpoint and not once per shard.
    if len(job.saves.records) > known_count and job.round.assignments:
        record_limits.forget_deleted(job)
        record_limits.forget_old_commits(job)


def _started(job: JobState, report: SaveReport) -> None:
    round = _round_of(job, report)
    if round is not None:
        round.checkpoints.own_start = report.save.step


def _take_shard(job: JobState, report: SaveReport, agent: AgentRecord, *, from_scan: bool) -> None:
    """Apply a report that one shard has advanced, is written or has failed."""
    report = node_failures.fail_if_unshared(job, agent.node, report)
    if report.is_copy or (report.tier is Tier.DURABLE and job.copy.is_copying(report.save)):
        if report.is_copy and (record := durable_copy.take(job, report, agent)):
            spills.note_working(job, record, Tier.DURABLE)
            _complete(job, record, Tier.DURABLE, None, agent)
        return
    if _round_of(job, report) is not None and lower_steps.is_below_resume(job, report.save.step):
        if report.event is not SaveEvent.PROGRESS:  # without its progress, no write is awaited or carried
            lower_steps.discard(job, _record_of(job, report), report)
        return
    if report.is_standby and _round_of(job, report) is not None:
        standbys.note_shard(job, report)
    if job.saves.carried:
        is_carried = carried_writes.take(job, report)
        if is_carried and report.event is SaveEvent.FAILED:
            _carried_failed(job, report)
            return
    if not from_scan or job.round.transfers.writes:
        progress.take(job, report)
    if skip := spills.missed_spill(job, report):
        _failed(job, skip, from_scan=from_scan)
    if report.event is SaveEvent.WRITTEN:
        _written(job, report, agent, from_scan=from_scan)
    elif report.event is SaveEvent.FAILED:
        _failed(job, report, from_scan=from_scan)


def carry(job: JobState, save: SaveId, tier: Tier, worth_s: float) -> None:
    """Let a write of the failed round continue, and count it as that round's checkpoint."""
    record = _record_of(job, SaveReport(save, SaveEvent.PROGRESS, tier))
    carried_writes.begin(job, record, tier, worth_s)
    if tier is outcomes.storing_tier(job):
        outcomes.note_begun(job, save)
    if record.kind is not CheckpointKind.STANDBY:
        job.saves.tallies[tier].note(record.function, record.step, tried=True)
    _count_for_round(job, record, job.round)


def _carried_failed(job: JobState, report: SaveReport) -> None:
    key = (report.save, report.tier)
    if report.failure is ShardFailure.GIVEN_UP:
        carried_writes.give_up(job, key, "a writer process has ended")
        return
    _log_failure(job, report, logged_count=0, is_copy=False)
    spills.note_failed(job, report)
    if report.tier is outcomes.storing_tier(job):
        outcomes.note_shard_failed(job, report)
    carried_writes.fall_back_to_durable(job, key)
    carried_writes.give_up(job, key)


def _record_of(job: JobState, report: SaveReport) -> CheckpointRecord:
    """Return the record of the checkpoint that `report` is about, creating it if necessary."""
    record = job.saves.records.get(report.save)
    if record is None:
        record = _new_record(job, report)
        job.saves.add(record)
    elif not record.world_size:
        record.world_size = report.world_size
    return record


def _new_record(job: JobState, report: SaveReport) -> CheckpointRecord:
    save = report.save
    round = _round_of(job, report)
    world_size = round.size if round else report.world_size
    ours = save.attempt_id == job.attempt_id
    function = job.function_of(save) if ours else report.function
    record = CheckpointRecord(save, world_size, ours, seen=round is not None, function=function)
    standbys.mark(job, record)
    untracked.mark(job, record, report)
    extras.mark_if_for_reload(job, record)
    for tier, on_tier in record.on.items():
        # A late report must not revive a checkpoint whose record has been forgotten.
        if record_limits.was_deleted(job, save, tier):
            on_tier.move_to(TierState.DELETED)
    return record


def _round_of(job: JobState, report: SaveReport) -> RoundState | None:
    """Return the current round if `report` belongs to it, or else None."""
    round = job.round
    if not round.assignments or not job.is_of_round(report.save):
        return None
    if report.world_size not in (0, round.size):
        return None
    return round


# ---- written shards -------------------------------------------------------------------------------------------


def _written(job: JobState, report: SaveReport, agent: AgentRecord, *, from_scan: bool) -> None:
    """Count a written shard, and complete its checkpoint if it is the last one."""
    round = _round_of(job, report)
    if round is None and not from_scan and (report.save, report.tier) not in job.saves.carried:
        _written_late(job, report)
        return
    record = _record_of(job, report)
    on_tier = record.on[report.tier]
    if not 0 <= report.rank < record.world_size:
        return
    if round is not None:
        shard_steps = round.checkpoints.shard_steps
        shard_steps[report.rank] = max(shard_steps.get(report.rank, -1), record.step)
        if not from_scan:
            _note_rank_report(job, record, report)
        # The writers may end before any report on `save`.
        if record.alone is None and record.kind is CheckpointKind.REGULAR and not _is_rescue(record, round):
            outcomes.note_meant(job, record.save)
        certification.drop_if_doubted(job, record, report.tier)
    # The shard may have been written after the deletion ran.
    if on_tier.dropped:
        retention.drop_again(job, report)
        return
    _add_shard(job, record, report, from_scan=from_scan)
    is_last_shard = not on_tier.complete and len(on_tier.digests) == record.world_size
    if is_last_shard and standbys.is_unwanted(job, record.save, report.tier):
        retention.drop(job, record, report.tier)
    elif is_last_shard:
        _complete(job, record, report.tier, round, agent)
    elif writes.is_futile(job, record, report.tier):
        # The last report may be a success although another rank has failed before.
        retention.drop(job, record, report.tier)


def _add_shard(job: JobState, record: CheckpointRecord, report: SaveReport, *, from_scan: bool) -> None:
    """Record a shard's digest, size and times, unless they are known, and on the local tier its node."""
    on_tier = record.on[report.tier]
    if not on_tier.complete and report.rank not in on_tier.digests:
        on_tier.digests[report.rank] = report.digest
        on_tier.nbytes += report.nbytes
        on_tier.seconds = max(on_tier.seconds, report.seconds)
        on_tier.write_s = max(on_tier.write_s, report.write_s)
        if from_scan and report.tier is Tier.DURABLE and "://" in (job.settings.save or ""):
            record.is_from_store = True
    if report.tier is Tier.LOCAL:
        if from_scan and not report.unconfirmed:
            record.confirmed = True
        _add_holder(job, record, report)


def _note_rank_report(job: JobState, record: CheckpointRecord, report: SaveReport) -> None:
    """Record that a rank of the current round has reported on its own shard."""
    outcomes.of(job, record.save).is_attempted = True
    # A dead rank's shard of a standby checkpoint is written even if the other ranks have no need for theirs.
    if record.kind is CheckpointKind.STANDBY:
        return
    if not report.is_precaution:  # the summary does not miss one that was left out
        job.saves.tallies[report.tier].note(record.function, record.step, tried=True)
    elif not record.is_last:
        record.kind = CheckpointKind.PRECAUTION
    if report.last or report.tier is outcomes.storing_tier(job):
        outcomes.note_begun(job, record.save, last=report.last)
    if report.last:
        record.is_last = True
    if report.alone:
        record.alone = report.tier
    if record.reported_at is None:
        record.reported_at = job.now
        job.round.checkpoints.awaited[record.save] = record


def _add_holder(job: JobState, record: CheckpointRecord, report: SaveReport) -> None:
    """Record that a node has a checkpoint shard, either its own or a copy."""
    # A restore compares digests only if the job has seen the checkpoint, and reports its fetched shards without one.
    known = record.local.digests.get(report.rank)
    is_other_version = record.seen and known and report.digest and report.digest != known
    if is_other_version and not _replace_shard(job, record, report):
        return
    holders = record.local.holders.setdefault(report.rank, [])
    if report.node in holders:
        return
    holders.append(report.node)
    record.local.held.setdefault(report.node, []).append(report.rank)
    # The first holder is the shard's writer. Later ones are the copies that this orders.
    if len(holders) == 1 and record.seen and job.settings.replication:
        shard_replication.order_first(job, record, report.rank)
    _end_replication(job, report)


def _replace_shard(job: JobState, record: CheckpointRecord, report: SaveReport) -> bool:
    """Choose between two versions of a local shard, and delete the other. Return whether the reported one counts."""
    order = job.round.rescue.order
    is_rescued = False
    if order is not None and order.step == record.step and _round_of(job, report) is not None:
        writer = dict(order.stand_ins).get(report.rank, report.rank)
        is_rescued = report.node == job.round.assignments[writer].node
    if not is_rescued:
        if report.node not in record.local.held:  # a deletion would take the node's other shards along
            orders.prune_local(job, record.save, report.node)
        return False
    for node in [node for node in record.local.holders.get(report.rank, ()) if node != report.node]:
        record.leave_node(node)
        orders.prune_local(job, record.save, node)
    record.local.digests[report.rank] = report.digest
    return True


def _end_replication(job: JobState, report: SaveReport) -> bool:
    """End the order to replicate a checkpoint shard that `report` answers. Return False if there was none."""
    if not orders.end_replication(job, report.save, report.rank, report.node):
        return False
    replication_time.note_answer(job, report)
    # Retention may have kept an older checkpoint only until this one was replicated.
    if report.save not in job.saves.copying and job.saves.records[report.save].local.complete:
        retention.drop_superseded(job, Tier.LOCAL)
        replication_time.start_clock(job)
    return True


def _written_late(job: JobState, report: SaveReport) -> None:
    """Handle a shard of another round: either a copy of a complete checkpoint, or a leftover to delete."""
    record = job.saves.records.get(report.save)
    is_dropped = record is not None and record.on[report.tier].dropped
    if record is not None and record.on[report.tier].complete and not is_dropped:
        if report.tier is Tier.LOCAL and 0 <= report.rank < record.world_size:
            _add_holder(job, record, report)
    elif is_dropped or retention.is_over(job, report.save):
        if record is not None:  # a scan that finds the same files must not order their commit
            record.on[report.tier].drop()
        job.saves.note_dropped(report.save, report.tier, job.attempt_id)
        retention.drop_again(job, report)


def _complete(
    job: JobState, record: CheckpointRecord, tier: Tier, round: RoundState | None, agent: AgentRecord
) -> None:
    """Handle a checkpoint whose shards are all written on `tier`. `agent` reported the last one."""
    assert len(record.on[tier].digests) == record.world_size, "a checkpoint is complete with one shard for each rank"
    record.on[tier].move_to(TierState.COMPLETE)
    if round is not None:
        _count_for_round(job, record, round)
    if round is not None or record.on[tier].is_carried:
        _measure(job, record, tier)
    orders.end_carry(job, record.save, tier)
    if tier is Tier.DURABLE:
        digests = record.durable.digests
        record.digest = checkpoint_digest(digests[rank] for rank in range(record.world_size))
        _commit_if_wanted(job, record, agent)
    else:
        _complete_locally(job, record, is_of_round=round is not None)


def _count_as_saved(job: JobState, record: CheckpointRecord, tier: Tier) -> None:
    """A standby checkpoint counts as tried only now, because the job gives up those that it does not need."""
    job.saves.tallies[tier].note(record.function, record.step, tried=record.kind is CheckpointKind.STANDBY, saved=True)
    is_resumed_step = job.is_of_round(record.save) and record.step == job.round.resumed_step
    if tier is outcomes.storing_tier(job) and not is_resumed_step:
        job.retries.has_stored = True


def _complete_locally(job: JobState, record: CheckpointRecord, *, is_of_round: bool) -> None:
    """Handle a checkpoint that is complete on the local tier, where it needs no commit."""
    tier = Tier.LOCAL
    if job.saves.last_local is None:
        job.touch_all()  # for `DaemonOrders.confirmed`
    if job.saves.last_local is None or record.age > job.saves.last_local.age:
        job.saves.last_local = record
    if tier is outcomes.storing_tier(job):
        outcomes.note_stored(job, record.save)
    if record.ours:
        _count_as_saved(job, record, tier)
    amount = f"{counted(record.world_size, 'rank')}, {size(record.local.nbytes)}"
    text = f"{record.save} is complete on the local tier: {amount}; after {record.local.seconds:.2f} s"
    if local_log.admit(job, record):
        job.log(LocalSaveEvent(text, level="debug", step=record.step))
    # Only now may the durable part be cancelled: earlier, that would have ended the local writes too.
    if is_of_round and ShardFailure.REPLACED in record.durable.failures.values():
        cancellation.consider(job, record)
    retention.drop_superseded(job, tier)
    replication_time.start_clock(job)


def _count_for_round(job: JobState, record: CheckpointRecord, round: RoundState) -> None:
    """Count a checkpoint of `round` as progress, unless it is saved only because of a fault."""
    if record.kind is CheckpointKind.STANDBY:
        return
    if _is_rescue(record, round):
        record.kind = CheckpointKind.RESCUE
        return
    round.checkpoints.saved_step = max(round.checkpoints.saved_step, record.step)
    if round.index < job.budget.first_round:  # the budget already counts the next function's steps
        job.retries.note_late_save(record.function, record.step)
    else:
        job.budget.saved(record.step)


def _is_rescue(record: CheckpointRecord, round: RoundState) -> bool:
    return round.rescue.step == record.step and not round.rescue.is_periodic


def _measure(job: JobState, record: CheckpointRecord, tier: Tier) -> None:
    """Learn from a checkpoint that the current round has completed on `tier`."""
    on = record.on[tier]
    if on.write_s:
        speeds.note_written(job, tier, on.write_s)
    spills.note_complete(job, record, tier)  # the next spill depends on that speed
    if job.settings.save is None:
        lead_time.note_own_checkpoint(job, on.seconds)


# ---- failed and damaged shards --------------------------------------------------------------------------------


def _failed(job: JobState, report: SaveReport, *, from_scan: bool) -> None:
    """Handle a shard that could not be replicated, or that its rank could not write or has skipped."""
    is_copy = _end_replication(job, report)
    if is_copy:
        _note_error(job, _record_of(job, report), report, is_copy=True)
        return
    if not _is_own_shard(job, report):
        return
    record = _record_of(job, report)
    on_tier = record.on[report.tier]
    if not from_scan:
        _note_rank_report(job, record, report)
        spills.note_failed(job, report)
        _note_node_failure(job, report)
    is_missed = report.failure is not ShardFailure.GIVEN_UP and record.kind is not CheckpointKind.STANDBY
    if is_missed and report.tier is outcomes.storing_tier(job):
        outcomes.note_shard_failed(job, report)
    _note_error(job, record, report, is_copy=False)
    # A rescue may write the shard again, so a failure at its step is not final.
    if not on_tier.dropped and 0 <= report.rank < record.world_size and record.step != job.round.rescue.step:
        on_tier.failed.add(report.rank)
        if writes.is_futile(job, record, report.tier):
            retention.drop(job, record, report.tier)
        cancellation.consider(job, record)


def _note_node_failure(job: JobState, report: SaveReport) -> None:
    directory = job.settings.save
    if directory is not None and report.tier is Tier.DURABLE and report.failure.is_storage_error:
        is_full = report.failure is ShardFailure.NO_SPACE
        node_failures.note_failed(job, report.save, report.rank, directory, is_full=is_full)


def _note_error(job: JobState, record: CheckpointRecord, report: SaveReport, *, is_copy: bool) -> None:
    """Record and log the error of a shard, unless the checkpoint has had the same one."""
    failures = record.on[report.tier].failures
    if report.why in failures or report.failure is ShardFailure.GIVEN_UP:
        return
    _log_failure(job, report, logged_count=len(failures), is_copy=is_copy)
    failures[report.why] = report.failure


def _is_own_shard(job: JobState, report: SaveReport) -> bool:
    """Whether a rank of the current round reports on its own shard, rather than a daemon on an obsolete copy."""
    round = _round_of(job, report)
    if round is None or report.rank not in round.assignments:
        return False
    return report.node in ("", round.assignments[report.rank].node)


def _log_failure(job: JobState, report: SaveReport, *, logged_count: int, is_copy: bool) -> None:
    # The user has not asked for a precaution, so skipping it needs no warning.
    if report.is_precaution and report.failure.is_skip:
        return
    if report.failure is ShardFailure.REPLACED:
        _log_replaced(job, report)
        return
    local_log.note_failure(job)
    if logged_count >= MAX_LOGGED_ERRORS:
        return
    which = wording.checkpoint(job.settings, report.save, report.tier)
    event = partial(SaveFailedEvent, level="warning", rank=report.rank, step=report.save.step, tier=report.tier.value)
    if report.failure.is_skip:
        is_busy = report.failure is ShardFailure.BUSY
        advice = "; if this is frequent, save less often or set on_busy=wait" if is_busy else ""
        job.log(event(f"{which}: {report.why}; training continues{advice}", skipped=True, busy=is_busy))
        return
    if is_copy:
        what = f"could not replicate the shard of rank {report.rank} to {report.node}"
    else:
        what = f"rank {report.rank} could not write its shard"
    after = "; other ranks with the same error are not logged"
    if logged_count == MAX_LOGGED_ERRORS - 1:
        after = "; further errors for this checkpoint are not logged"
    job.log(event(f"{which}: {what}: {report.why}{after}"))


def _log_replaced(job: JobState, report: SaveReport) -> None:
    # A spill is an extra, so its loss does not show that the save interval is too short.
    if report.save.step in job.round.transfers.spills:
        return
    which = wording.checkpoint(job.settings, report.save, report.tier)
    text = f"{which}: left out, because the storage is slower than the save interval"
    level = "debug" if job.saves.replacement_logged else "warning"
    job.saves.replacement_logged = True
    job.log(SaveReplacedEvent(f"{text}; the newest waiting checkpoint is written", level=level, step=report.save.step))


def give_up(job: JobState, record: CheckpointRecord, ranks: list[int]) -> None:
    """Record that `ranks` will never write their shards of the checkpoint."""
    job.round.checkpoints.awaited.pop(record.save, None)
    for tier, on in record.on.items():
        if on.is_present and not on.complete:
            on.failed.update(ranks)
            if on.cannot_complete(record.world_size):
                retention.drop(job, record, tier)
    cancellation.consider(job, record)


def _bad(job: JobState, report: SaveReport) -> None:
    """Mark a shard, or the whole checkpoint if the rank is -1, as unusable because a reader found it damaged."""
    on_tier = _record_of(job, report).on[report.tier]
    node = report.node if report.tier is Tier.LOCAL else ""
    if report.rank < 0:
        if on_tier.bad:
            return
        on_tier.bad = True
        which = "the whole checkpoint"
    else:
        if (report.rank, node) in on_tier.bad_shards:
            return
        on_tier.bad_shards.add((report.rank, node))
        which = f"shard {report.rank}"
    if node:
        which += f" on {node}"
    checkpoint = wording.checkpoint(job.settings, report.save, report.tier)
    text = f"{checkpoint}: {which} is bad: {report.why}; it will not be used again"
    job.log(BadSaveEvent(text, level="warning", step=report.save.step, tier=report.tier.value))


# ---- commits --------------------------------------------------------------------------------------------------


def _commit_if_wanted(job: JobState, record: CheckpointRecord, agent: AgentRecord | None) -> None:
    """Order a checkpoint's commit, unless it is quarantined, or its step has another committed one or pending commit.

    `agent` reported on the checkpoint last, so it is known to have access to it.
    """
    if record.durable.quarantined and record.durable.state is not TierState.COMMITTING:
        _withhold_commit(job, record)
        return
    rivals = _rivals(job, record)
    original = _original_of(job, record, rivals)
    if original is not None:
        _drop_duplicate(job, record, original)
        return
    # Both would take the same final name. `_retry_queued` decides again when that commit has ended.
    if any(rival.save in job.saves.commits for rival in rivals):
        record.durable.move_to(TierState.QUEUED)
        return
    if standbys.must_await_check(job, record.save):
        record.durable.move_to(TierState.QUEUED)
        return
    record.durable.move_to(TierState.COMMITTING)
    _mark_if_asked_to_keep(job, record)
    kept.note_commit_order(job, record)
    marked = kept.marks_to_check(job)
    order = CommitOrder(record.save, record.world_size, record.digest, keeps=record.is_kept, kept=marked)
    order = replace(order, failures=record.commit_failures)
    replaced = _committed_among(rivals)
    if replaced is not None:
        _log_if_last_of_function(job, record, replaced)
        order = replace(order, over=replaced.save, quarantined=not replaced.durable_is_good)
    orders.commit(job, extras.with_marks(job, record, order), agent)


def _withhold_commit(job: JobState, record: CheckpointRecord) -> None:
    """Keep the tracker file from moving to a quarantined checkpoint."""
    if retention.may_leave_quarantine(job, record):
        record.durable.move_to(TierState.QUEUED)
        return
    # The next job would commit the shards that it finds.
    text = f"deleting the uncommitted checkpoint of {record.save}, because it is quarantined"
    job.log(CommitWithheldEvent(text, step=record.step))
    retention.drop(job, record, Tier.DURABLE)


def review_queued(job: JobState) -> None:
    """Reconsider the commits that wait, because a quarantine may have ended, or a standby checkpoint be judged."""
    for record in list(job.saves.records.values()):
        if record.durable.state is TierState.QUEUED:
            _commit_if_wanted(job, record, None)


def commit_again(job: JobState, record: CheckpointRecord) -> None:
    """Repeat a failed commit, with the shards that the durable tier already has."""
    record.durable.move_to(TierState.COMPLETE)
    _commit_if_wanted(job, record, None)


def _committed_among(records: list[CheckpointRecord]) -> CheckpointRecord | None:
    return next((record for record in records if record.is_committed), None)


def _mark_if_asked_to_keep(job: JobState, record: CheckpointRecord) -> None:
    """Exempt the first checkpoint from retention that fulfils a `perdure checkpoint --keep` or a rollback."""
    if record.is_untracked:  # the request is for the framework's own checkpoint
        return
    save = record.save
    for pending in job.operator.pending:
        if not pending.keeps or pending.phase is not RequestPhase.SAVING or pending.kept is not None:
            continue
        first = pending.first_save
        if (save.attempt_id, save.round) == (first.attempt_id, first.round) and save.step >= first.step:
            pending.kept = save
            record.is_kept = True


def _original_of(job: JobState, record: CheckpointRecord, rivals: list[CheckpointRecord]) -> CheckpointRecord | None:
    """Return the committed checkpoint that makes `record` a duplicate, if there is one."""
    for rival in rivals:
        if rival.durable_is_good and _keeps_name(job, rival, record):
            return rival
    # The round may have resumed from this step after it was set aside, because the next function reads the final name.
    plan = job.round.resumes_from
    if plan is None:
        return None
    resumed = job.saves.records.get(plan.resume.save)
    if resumed is None or (resumed.step, resumed.function) != (record.step, record.function):
        return None
    if resumed.set_aside and resumed.durable_is_good:
        return resumed
    return None


def _log_if_last_of_function(job: JobState, record: CheckpointRecord, replaced: CheckpointRecord) -> None:
    """Log if `replaced` is the last checkpoint of another function, which the user may look for under its name."""
    function = replaced.function
    others = (other for other in job.saves.records.values() if other.function == function and other is not replaced)
    if function == record.function or any(other.durable_is_good and other.age > replaced.age for other in others):
        return
    text = f"{record.save} of function {record.function} takes the name of the last checkpoint of function {function}"
    job.log(NameTakenEvent(f"{text}, which is kept as kept_{record.step:07d}.*", step=record.step))


def _keeps_name(job: JobState, committed: CheckpointRecord, other: CheckpointRecord) -> bool:
    """Whether the committed checkpoint stays in place of `other` of its step: it is newer, or of the same function."""
    is_of_one_function = committed.ours and job.function_of(committed.save) == job.function_of(other.save)
    return is_of_one_function or committed.age > other.age


def _drop_duplicate(job: JobState, record: CheckpointRecord, original: CheckpointRecord) -> None:
    """Delete `record`, because `original` has the final name of its step."""
    text = f"deleting the duplicate checkpoint of {record.save}: {original.save} is already committed and usable"
    job.log(SuperfluousEvent(text, step=record.step))
    job.saves.tallies[Tier.DURABLE].note(record.function, record.step, saved=original.function == record.function)
    if record.ours and not record.is_extra and original.function == record.function:
        extras.adopt(original)
    outcomes.note_stored(job, record.save)
    retention.drop(job, record, Tier.DURABLE)


def _rivals(job: JobState, record: CheckpointRecord) -> list[CheckpointRecord]:
    """Return the other checkpoints of the same step, from other rounds or jobs, that compete for its final name."""
    if record.set_aside:
        return []
    directory = job.former_directory(record.save)
    others = [other for other in job.saves.of_step(record.step) if other is not record and not other.set_aside]
    return [other for other in others if job.former_directory(other.save) == directory]


def _committed(job: JobState, report: SaveReport, agent: AgentRecord, *, from_scan: bool) -> None:
    """Handle a report that a checkpoint has its final name. from_scan: it already had that at the initial scan."""
    # The commit may have run after the deletion, so the files may still exist.
    if record_limits.was_deleted(job, report.save, Tier.DURABLE):
        orders.prune_durable(job, report.save)
        return
    record = _record_of(job, report)
    record.set_aside |= report.set_aside
    record.is_kept |= report.is_kept
    record.is_marked_extra |= report.is_extra
    rivals = _rivals(job, record)
    if any(rival.is_committed and rival.age > record.age for rival in rivals):
        return  # a stale report: a newer checkpoint has taken the name since
    # A scan, or the commit of another checkpoint of this step, may find a checkpoint that was committed long ago.
    is_old = not record.ours or (record.save.round, record.step) <= job.saves.forgotten_commit
    was_known = record.is_committed
    was_ordered = record.save in job.saves.commits
    if not from_scan:
        _cancel_rival_commits(job, record, agent)
    for rival in rivals:
        rival.lose_name_to(record)
    _mark_committed(job, record, report)
    if was_known or (from_scan and is_old):
        return  # this job's own commits are logged even if they happened while no controller ran
    # It was certified before its commit, when it could not be marked yet.
    if record.certified and not from_scan:
        orders.certify(job, record.save)
    if was_ordered or not is_old:
        _note_new_commit(job, record, report)
    _retry_queued(job, record.step, agent)
    retention.drop_superseded(job, Tier.DURABLE)
    if job.settings.replication:  # a newer durable checkpoint makes those kept for their copies unnecessary
        retention.drop_superseded(job, Tier.LOCAL)


def _mark_committed(job: JobState, record: CheckpointRecord, report: SaveReport) -> None:
    record.durable.move_to(TierState.COMMITTED)
    outcomes.note_stored(job, record.save)
    repeated_save.drop_first_attempt(job, record)
    record.durable.digests = {}  # 10 MB with 100,000 ranks, and the job may keep thousands of saves
    record.durable.nbytes = record.durable.nbytes or report.nbytes
    orders.end_commit(job, record.save)


def _note_new_commit(job: JobState, record: CheckpointRecord, report: SaveReport) -> None:
    """Log a commit that has just happened, and count and time it if the checkpoint is this job's."""
    _log_commit(job, record, max(record.durable.seconds, report.seconds))
    if not record.is_untracked:  # the user's programs cannot load it, and the framework's next save deletes it
        directory = job.former_directory(record.save) or job.settings.save
        notices.note_commit(job, record.save, f"{directory}/iter_{record.step:07d}")
    if record.ours:
        _count_as_saved(job, record, Tier.DURABLE)
    if job.copy.is_copying(record.save):  # it shows neither that the ranks can write, nor how long they take
        return
    node_failures.note_committed(job, record.save)
    if record.ours:
        lead_time.note_own_checkpoint(job, record.durable.seconds + report.seconds)
    # Extra checkpoints do not accumulate, and none follows the last one.
    if record.ours and not record.is_extra and not record.is_last:
        disk_space.note_commit(job, record.step, record.durable.nbytes, report.free_bytes)


def _certified(job: JobState, report: SaveReport) -> None:
    """Handle a report that a committed checkpoint has been marked as free of silent data corruption."""
    orders.end_certification(job, report.save)
    if report.save in job.saves.records:
        job.saves.records[report.save].certified = True


def _cancel_rival_commits(job: JobState, record: CheckpointRecord, agent: AgentRecord) -> None:
    """Drop the checkpoints of this step that `agent` was to commit, because it found `record` under that name."""
    if not record.durable_is_good:
        return
    for save, pending_commit in list(job.saves.commits.items()):
        rival = job.saves.records.get(save)
        if rival is None or rival is record or rival.step != record.step or pending_commit.agent != agent.name:
            continue
        if pending_commit.order.over == record.save or _keeps_name(job, record, rival):
            _drop_duplicate(job, rival, record)


def _log_commit(job: JobState, record: CheckpointRecord, durable_s: float) -> None:
    times = f"written in {durable_s:.2f} s"
    local_s = None
    if record.local.complete:
        local_s = record.local.seconds
        times = f"local after {local_s:.2f} s, durable after {durable_s:.2f} s"
    brief = f"step {record.step} is committed: {size(record.durable.nbytes)} in {durable_s:.2f} s"
    if record.kind is CheckpointKind.PRECAUTION:
        brief = ""  # the user has not asked for this checkpoint
        times += "; a precaution before an evaluation, a save or an epoch's end, kept until the next checkpoint"
    amount = f"{counted(record.world_size, 'rank')}, {size(record.durable.nbytes)}"
    job.log(
        CheckpointEvent(
            f"{record.save} is committed: {amount}; {times}",
            brief=brief,
            step=record.step,
            save_round=record.save.round,
            ranks=record.world_size,
            nbytes=record.durable.nbytes,
            local_s=local_s,
            durable_s=durable_s,
            digest=record.digest.hex(),
        )
    )


def _retry_queued(job: JobState, step: int, agent: AgentRecord) -> None:
    """Reconsider the checkpoints of `step` that were queued behind another commit."""
    for record in job.saves.of_step(step):
        if record.durable.state is TierState.QUEUED:
            _commit_if_wanted(job, record, agent)


def _retry_over_found(job: JobState, pending_commit: PendingCommit, agent: AgentRecord) -> bool:
    """Order a commit again if it failed on an older checkpoint of its step that the ledger has learned of since."""
    record = job.saves.records.get(pending_commit.order.save)
    if record is None:
        return False
    found = _committed_among(_rivals(job, record))
    if found is None or found.save == pending_commit.order.over:
        return False
    orders.end_commit(job, record.save)
    _commit_if_wanted(job, record, agent)
    return True


def _commit_failed(job: JobState, report: SaveReport, agent: AgentRecord, *, from_scan: bool) -> None:
    """Handle a failed or delayed commit, or an uncommitted checkpoint that the initial scan has found."""
    if from_scan:
        # A writer may have outlasted the commit of a copy, and a deletion would take both.
        is_committed = report.save in job.saves.records and job.saves.records[report.save].is_committed
        if report.save.attempt_id != job.attempt_id and not job.copy.is_copying(report.save) and not is_committed:
            orders.prune_durable(job, report.save, agent)  # left unfinished by an earlier job
        return
    pending_commit = job.saves.commits.get(report.save)
    if pending_commit is None or pending_commit.agent != agent.name:
        return  # already done, or reassigned
    if _retry_over_found(job, pending_commit, agent):
        return
    if report.event is SaveEvent.DELAYED:
        is_retried = orders.rotate_committer(job, pending_commit)
    else:
        is_retried = orders.reassign_commit(job, pending_commit)
    failure = f"agent {agent.name} could not commit {report.save}: {report.why}"
    if not is_retried:
        _abandon_commit(job, report.save, agent, failure)
    elif pending_commit.agent != agent.name:  # otherwise no other agent is available, so this one keeps trying
        text = f"{failure}; retrying on agent {pending_commit.agent}"
        job.log(CommitFailedEvent(text, level="warning", host=agent.host, step=report.save.step))


def _abandon_commit(job: JobState, save: SaveId, agent: AgentRecord, failure: str) -> None:
    outcomes.note_failed(job, save, failure)
    node_failures.note_failed_commit(job, save, job.settings.save)
    text = f"{failure}; giving up: the shards are kept, but no round resumes from them until they are committed"
    job.log(CommitFailedEvent(text, level="error", host=agent.host, step=save.step))
    record = job.saves.records.get(save)
    if record is not None and not record.durable.dropped:
        record.durable.move_to(TierState.COMMIT_FAILED)
        record.commit_failures += 1
        kept.note_failed_commit(job, record)
    _retry_queued(job, save.step, agent)
