"""Assigns the shards of the final copy to checkpoint daemons, and counts their reports; see `phases/last_work.py`.

The copy has the ID of its original, so the side files, the seals and the local shards of that checkpoint still apply.
Only the daemons' reports count for it. A daemon confirms a shard that a writer process has already written.
"""

from .....protocol.checkpoints import CopyShard, SaveEvent, SaveReport, Tier
from ...state.final_copy import CopyPhase
from ...state.job_state import JobState
from ...state.roster import AgentRecord
from ...state.saves import CheckpointKind, CheckpointRecord
from .. import retention
from ..tracking import extras


def order_all(job: JobState, record: CheckpointRecord) -> None:
    """Order the copy of every shard of `record`."""
    copy = job.final_copy
    was_begun = record.durable.in_use or record.durable.dropped
    copy.follows_writers = was_begun or (job.is_of_round(record.save) and record.alone is not Tier.LOCAL)
    copy.phase = CopyPhase.COPYING
    retention.reopen(job, record.save, Tier.DURABLE)
    job.saves.tallies[Tier.DURABLE].note(record.function, record.step, tried=record.ours)
    job.round.checkpoints.awaited.pop(record.save, None)
    if not record.is_extra and not record.is_last:
        record.kind = CheckpointKind.FINAL_COPY
        # The copy may make up for the failed write of a checkpoint that the script has chosen.
        is_local_only = record.alone is Tier.LOCAL or record.step in job.round.transfers.spills
        record.is_adopted = extras.is_left_to_script(job) and copy.follows_writers and not is_local_only
    for rank in range(record.world_size):
        _assign(job, record, rank, f"no remaining node has the shard of rank {rank}")


def reassign_lost(job: JobState, record: CheckpointRecord) -> None:
    """Pass the shards of lost agents to nodes with copies. Scans the agents only if the roster has changed."""
    copy = job.final_copy
    if copy.roster_version == job.roster.version:
        return
    copy.roster_version = job.roster.version
    for name in [name for name in copy.orders if job.roster.agents[name].lost]:
        for rank in copy.orders.pop(name):
            _assign(job, record, rank, f"agent {name} was lost with the shard of rank {rank}")


def _assign(job: JobState, record: CheckpointRecord, rank: int, failure: str) -> None:
    """Order the copy of one shard. failure: what to report if no agent has it."""
    copy = job.final_copy
    agent = _copier_of(job, record, rank)
    if agent is None:
        copy.fail(failure)
        return
    order = CopyShard(record.save, rank, record.world_size, copy.follows_writers, record.is_untracked)
    copy.orders.setdefault(agent.name, {})[rank] = order
    job.touch(agent)


def _copier_of(job: JobState, record: CheckpointRecord, rank: int) -> AgentRecord | None:
    nodes = record.local.usable_holders(rank)
    agents = [agent for node in nodes for agent in job.roster.on_node(node) if not agent.lost]
    writable = [agent for agent in agents if not job.unwritable.is_doubted(agent.node)]
    if writable:
        agents = writable
    # Only the rank's own agent knows when its writer process has ended.
    slot = job.round.assignments.get(rank)
    if slot is not None and slot.agent in agents and job.is_of_round(record.save):
        return slot.agent
    return next(iter(agents), None)


def concerns(job: JobState, report: SaveReport) -> bool:
    """Whether `report` is about a shard of the final copy in `save`."""
    copy = job.final_copy
    if report.is_copy:
        return True
    if copy.record is None or copy.phase not in (CopyPhase.COPYING, CopyPhase.COMMITTING):
        return False
    return report.save == copy.record.save and report.tier is Tier.DURABLE


def take(job: JobState, report: SaveReport, agent: AgentRecord) -> CheckpointRecord | None:
    """Apply a report for which `concerns` is true. Return the checkpoint if that has written its last shard."""
    copy = job.final_copy
    record = copy.record
    pending = copy.orders.get(agent.name, {})
    if record is None or not report.is_copy or report.rank not in pending:
        return None
    copy.advanced_at = job.now
    if report.event is SaveEvent.PROGRESS:
        return None
    del pending[report.rank]
    if not pending:
        del copy.orders[agent.name]
    job.touch(agent)
    if report.event is SaveEvent.FAILED:
        _on_failure(job, record, report, agent)
        return None
    record.durable.digests[report.rank] = report.digest
    record.durable.nbytes += report.nbytes
    if len(record.durable.digests) < record.world_size:
        return None
    record.durable.seconds = job.now - copy.began
    copy.phase = CopyPhase.COMMITTING
    return record


def _on_failure(job: JobState, record: CheckpointRecord, report: SaveReport, agent: AgentRecord) -> None:
    why = f"shard {report.rank} on {agent.node}: {report.why}"
    # The daemon reports damage first. Only then can a copy do better.
    if agent.node in record.local.usable_holders(report.rank):
        job.final_copy.fail(why)
    else:
        _assign(job, record, report.rank, why)
