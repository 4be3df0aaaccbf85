"""Assigns the shards of a copy to `save` to checkpoint daemons, and counts their reports; see `phases/copying.py`.

The copy has the ID of its original, so the side files, the seals and the local shards of that checkpoint still apply.
Only the daemons' reports count for it. A daemon confirms a shard that a writer process has already written.
"""

from .....protocol.checkpoints import CopyShard, SaveEvent, SaveReport, Tier
from ...state.durable_copy import CopyPhase
from ...state.job_state import JobState
from ...state.roster import AgentRecord
from ...state.saves import CheckpointKind, CheckpointRecord
from .. import retention
from ..tracking import record_limits


def assign(job: JobState, record: CheckpointRecord, rank: int, failure: str) -> None:
    """Order the copy of one shard. failure: what to report if no agent can make it."""
    copy = job.copy
    nodes = [node for node in record.local.usable_holders(rank) if (rank, node) not in copy.failed_on]
    agents = [agent for node in nodes for agent in job.roster.on_node(node) if not agent.lost]
    if not agents:
        copy.fail(failure)
        return
    # Only the rank's own agent knows when its writer process has ended.
    slot = job.round.assignments.get(rank)
    own = slot.agent if slot is not None and job.is_of_round(record.save) else None
    agent = min(agents, key=lambda agent: (job.nodes.cannot_store(agent.node), agent is not own))
    order = CopyShard(record.save, rank, record.world_size, copy.follows_writers, record.is_untracked)
    copy.orders.setdefault(agent.name, {})[rank] = order
    job.touch(agent)


def take(job: JobState, report: SaveReport, agent: AgentRecord) -> CheckpointRecord | None:
    """Apply a daemon's report on a copy. Return the checkpoint if that has written its last shard."""
    copy = job.copy
    record = copy.record
    pending = copy.orders.get(agent.name, {})
    if record is None or record.save != report.save or report.rank not in pending:
        # A copy that was given up may outlast the deletion of its files.
        if report.event is SaveEvent.WRITTEN and record_limits.was_deleted(job, report.save, Tier.DURABLE):
            retention.drop_again(job, report)
        return None
    copy.advanced_at = job.now
    if report.event is SaveEvent.PROGRESS or record.durable.dropped or record.is_committed:
        return None
    del pending[report.rank]
    if not pending:
        del copy.orders[agent.name]
    job.touch(agent)
    if report.event is SaveEvent.FAILED:
        copy.failed_on.add((report.rank, agent.node))
        assign(job, record, report.rank, f"shard {report.rank} on {agent.node}: {report.why}")
        return None
    if report.rank not in record.durable.digests:
        record.durable.nbytes += report.nbytes
    record.durable.digests[report.rank] = report.digest
    if copy.orders or copy.failure is not None:
        return None
    record.durable.seconds = job.now - copy.began
    copy.phase = CopyPhase.COMMITTING
    # A copy that makes up for the failed write of a regular checkpoint is that checkpoint.
    was_for_save = record.seen and record.alone is not Tier.LOCAL and record.step not in job.round.transfers.spills
    if not (record.is_extra or record.is_last or was_for_save):
        record.kind = CheckpointKind.FINAL_COPY if copy.is_final else CheckpointKind.SPILL
    return record
