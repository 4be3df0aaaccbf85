"""Follows the writes that are under way: logs their progress, and restarts the deadlines that wait for them.

Progress is kept apart from the ledger, because it is no fact about what a round can resume from. A report costs
constant time, and the estimates that scan all ranks are computed once per reporting interval.
"""

from .....protocol.checkpoints import SaveEvent, SaveReport, Tier
from .....protocol.host.text import counted, size
from .....protocol.log_events.checkpoints import SaveProgressEvent
from .....protocol.progress import is_log_due, report_interval_s
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer
from ...state.transfers import ShardProgress, Write, WriteKey
from . import lead_time, outcomes, record_limits, speeds

STOP_STEPS = 6
"""A stop waits for at most this many checkpoints. That is more than a rank can have under way, and ends the wait for a
trainer that ignores the stop and keeps saving."""


def take(job: JobState, report: SaveReport) -> None:
    """Apply a report that a shard has advanced, is written or has failed. Call this before the ledger applies it."""
    round = job.round
    save = report.save
    # This is a daemon's report on a copy, which the end of the job also waits for.
    if (save, report.rank) in job.saves.copy_orders.get(report.node, ()):
        if report.event is SaveEvent.PROGRESS:
            restart_end_deadlines(job, save.step)
        return
    assignment = round.assignments.get(report.rank)
    if assignment is None or not job.is_of_round(save) or report.node not in ("", assignment.node):
        return
    # A failure has no time of its own, but a local one follows the call closely.
    if report.seconds or (report.event is not SaveEvent.PROGRESS and report.tier is Tier.LOCAL):
        speeds.note_call(job, report)
    if report.event is SaveEvent.WRITTEN and report.tier is Tier.LOCAL:
        round.transfers.released_step = max(round.transfers.released_step, save.step)
    if report.event is SaveEvent.PROGRESS:
        _advanced(job, report)
    elif (key := (save, report.tier)) in round.transfers.writes:
        staged = round.transfers.writes[key].staged.get(report.rank)
        end_shard(job, key, report.rank)
        if report.event is SaveEvent.WRITTEN:
            _restart_deadlines(job, save.step)
            if staged is not None and staged.address:
                round.transfers.written.setdefault(key, {})[report.rank] = staged


def end_shard(job: JobState, key: WriteKey, rank: int) -> None:
    """Stop following the shard of `rank`, if it is under way."""
    writes = job.round.transfers.writes
    if key in writes:
        writes[key].shards.pop(rank, None)
        writes[key].unconfirmed.discard(rank)
        if not writes[key].shards:
            del writes[key]


def steps(job: JobState) -> set[int]:
    """Return the steps of the checkpoints that ranks are known to be writing."""
    return {save.step for save, _ in job.round.transfers.writes}


def interval_s(job: JobState) -> float:
    """Return the time between two progress reports of a rank whose write has just begun."""
    return report_interval_s(0.0, job.round.size, job.settings.save_timeout)


def _advanced(job: JobState, report: SaveReport) -> None:
    save = report.save
    tier = report.tier
    transfers = job.round.transfers
    record = job.saves.records.get(save)
    is_settled = record is not None and (record.on[tier].complete or record.on[tier].has_reported(report.rank))
    # A late progress report must not revive a write that has ended.
    if is_settled or record_limits.was_deleted(job, save, tier):
        return
    # A fault may end the write without any further report.
    if tier is outcomes.storing_tier(job) and save not in job.round.standbys.ranks:
        outcomes.note_begun(job, save)
    write = transfers.writes.setdefault((save, tier), Write())
    if report.staged is None:
        write.unconfirmed.discard(report.rank)
    else:
        write.staged[report.rank] = report.staged
        if report.staged.writer and report.rank not in write.shards:
            write.unconfirmed.add(report.rank)
    if not report.seconds and report.rank in write.shards:
        return  # after a fault, a rank lists its staged shards, whether or not they advance
    write.is_periodic = write.is_periodic or report.periodic
    if report.nbytes or report.rank not in write.shards:
        write.shards[report.rank] = ShardProgress(report.nbytes, report.total_bytes, report.write_s)
    _restart_deadlines(job, save.step)
    if report.nbytes and is_log_due(report.seconds, write.logged_s):
        write.logged_s = report.seconds
        _log(job, report, write, record.on[tier].nbytes if record is not None else 0)
    if report.nbytes and tier is outcomes.storing_tier(job) and job.now >= transfers.review_at:
        transfers.review_at = job.now + interval_s(job)
        lead_time.note_projection(job, report, speeds.projected_s(write) or 0.0)


def _restart_deadlines(job: JobState, step: int) -> None:
    round = job.round
    round.transfers.advanced_at = job.now
    for record in round.checkpoints.awaited.values():
        if record.step >= step:  # a rank may wait for this write before it can stage a later checkpoint
            record.reported_at = job.now
    order = round.rescue.order
    if job.phase is JobPhase.ABORTING and order is not None and step <= order.step and round.to_settle:
        job.arm(Timer.BARRIER, order.limit_s + job.settings.barrier_timeout)
    restart_end_deadlines(job, step)


def restart_end_deadlines(job: JobState, step: int) -> None:
    stop = job.stop
    is_last = step in (stop.step, job.round.rescue.step)
    if stop.holds and (is_last or step in stop.advancing or len(stop.advancing) < STOP_STEPS):
        stop.advancing.add(step)
        stop.advanced_at = job.now
    if Timer.COMMIT in job.timers and not job.settings.save_is_total:
        job.arm(Timer.COMMIT, job.settings.save_timeout)


def _log(job: JobState, report: SaveReport, write: Write, finished_bytes: int) -> None:
    nbytes = finished_bytes + sum(shard.nbytes for shard in write.shards.values())
    rest_s = speeds.rest_s(job, (report.save, report.tier))
    which = wording.checkpoint(job.settings, report.save, report.tier)
    text = f"{which}: {size(nbytes)} written after {report.seconds:.0f} s"
    text += f"; {counted(len(write.shards), 'rank')} still writing"
    if rest_s:
        text += f", for about {rest_s:.0f} s"
    job.log(SaveProgressEvent(text, step=report.save.step, tier=report.tier.value, nbytes=nbytes))


def on_failover(job: JobState) -> None:
    """Discard the times that are on the previous controller's clock."""
    transfers = job.round.transfers
    transfers.advanced_at = transfers.review_at = job.stop.review_at = job.now
    transfers.last_call = transfers.awaited = None
    transfers.has_failed_over = True
    transfers.replication = None
