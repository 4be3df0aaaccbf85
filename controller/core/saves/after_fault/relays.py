"""Lets a node's checkpoint daemon finish the durable write of a shard whose writer process has died after a fault.

Such a *relay* copies the rank's local shard. It matters if another node's local tier fails, because no rank is left to
write the step again: each tier would lack a different shard, although all of them exist. A checkpoint that is complete
on the local tier needs no relay, because `phases/copying.py` can copy it as a whole.

Rules:
1. The daemon takes the place of the writer process. The write stays unfinished, and the ledger gets the daemon's
   reports as those of the rank. So `write_policy.py` awaits, carries or gives up the write like any other.
2. There is no relay for a rank that may still get the order for a rescue, because both would write the same files.
3. The nodes delete a failed local checkpoint only when its durable write has ended. A writer process that copies its
   local shard keeps that file's space in use anyway.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from .....protocol.checkpoints import CopyShard, SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from .....protocol.log_events.checkpoints import WriteWaitEvent
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, JobPhase
from ...state.roster import AgentRecord
from ...state.transfers import ShardProgress, Write
from ..tracking import progress

_OPEN_PHASES = (*IN_THE_FUNCTION, JobPhase.ABORTING)


def _open_write(job: JobState, save: SaveId) -> Write | None:
    """Return the durable write of `save`, if writer processes had it at a fault and the job has not given it up."""
    key = (save, Tier.DURABLE)
    write = None
    if key in job.saves.carried:
        write = job.saves.carried[key].write
    elif job.phase in _OPEN_PHASES:
        write = job.round.transfers.writes.get(key)
    if write is None or not write.staged:
        return None
    record = job.saves.records.get(save)
    if record is None or record.durable.dropped or record.durable.failed:
        return None
    if save in job.round.checkpoints.cancelled or job.copy.is_copying(save):
        return None
    return write


def _relayed_writes(job: JobState) -> dict[SaveId, Write]:
    writes = {save: _open_write(job, save) for save, _ in (*job.saves.carried, *job.round.transfers.writes)}
    return {save: write for save, write in writes.items() if write is not None and write.relays}


# ---- reports --------------------------------------------------------------------------------------------------


def translate(job: JobState, agent: AgentRecord, reports: Iterable[SaveReport]) -> Iterator[SaveReport]:
    """Yield the reports for the ledger, which must apply each before it takes the next. A failure may begin a relay."""
    for report in reports:
        write = _open_write(job, report.save)
        if write is None:
            yield report
        elif report.tier is Tier.LOCAL:
            if report.event is SaveEvent.WRITTEN and report.rank in write.shards:
                write.local_shards.add((report.rank, report.node))
            yield report
        elif report.rank in write.relays.get(agent.name, ()):
            if report.is_copy:  # any other one is a repeat of what the dead writer process had reported
                yield _as_of_rank(job, agent, report)
        elif _can_relay(job, agent, write, report):
            _begin(job, agent, write, report)
        else:
            yield report


def _can_relay(job: JobState, agent: AgentRecord, write: Write, report: SaveReport) -> bool:
    rank = report.rank
    if report.event is not SaveEvent.FAILED or rank not in write.staged or rank not in write.shards:
        return False
    # The agent reports GIVEN_UP for the writer process of a dead rank, and a live rank reports WRITER_GONE.
    may_rescue = job.is_of_round(report.save) and rank in job.round.to_settle
    has_no_successor = report.failure is ShardFailure.WRITER_GONE and not may_rescue
    if report.failure is not ShardFailure.GIVEN_UP and not has_no_successor:
        return False
    local = job.saves.records[report.save].local
    if local.complete:
        return False
    return agent.node in local.usable_holders(rank) or (rank, agent.node) in write.local_shards


def _begin(job: JobState, agent: AgentRecord, write: Write, report: SaveReport) -> None:
    save = report.save
    write.relays.setdefault(agent.name, []).append(report.rank)
    write.shards[report.rank] = ShardProgress()
    write.unconfirmed.discard(report.rank)
    carried = job.saves.carried.get((save, Tier.DURABLE))
    if carried is not None:
        carried.is_readable = False
    job.touch(agent)
    text = f"the writer process of rank {report.rank} has ended, so its shard of {save} is copied from the local tier"
    job.log(WriteWaitEvent(text, brief="", step=save.step))


def _as_of_rank(job: JobState, agent: AgentRecord, report: SaveReport) -> SaveReport:
    if report.event is SaveEvent.PROGRESS:  # a daemon reports no sizes or times, so `progress.py` sees no advance
        job.round.transfers.advanced_at = job.now
        progress.restart_end_deadlines(job, report.save.step)
    else:
        job.touch(agent)
    return replace(report, is_copy=False)


# ---- orders ---------------------------------------------------------------------------------------------------


def have_orders(job: JobState) -> bool:
    return bool(_relayed_writes(job))


def orders_of(job: JobState, agent: AgentRecord) -> list[CopyShard]:
    """Return the shards that the checkpoint daemon of `agent` has to copy."""
    orders: list[CopyShard] = []
    for save, write in _relayed_writes(job).items():
        record = job.saves.records[save]
        unwritten = (rank for rank in write.relays.get(agent.name, ()) if rank in write.shards)
        orders += [CopyShard(save, rank, record.world_size, is_untracked=record.is_untracked) for rank in unwritten]
    return orders


def keeps_local_shards(job: JobState, save: SaveId) -> bool:
    """Whether the order to delete `save` from the local tier is held back, because a relay may need its shards."""
    if _open_write(job, save) is None or job.round.rescue.unsettled == (save, Tier.LOCAL):
        return False
    # With all its shards, the checkpoint is deleted because it must not be used, and the next job would find it.
    record = job.saves.records[save]
    return not record.local.complete and len(record.local.digests) < record.world_size
