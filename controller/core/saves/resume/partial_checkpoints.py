"""Local checkpoints of which some shards cannot be reached: a disk is not mounted, or a node is lost or replaced.

The missing shards may come back, so a job must not start from step 0 and then delete the others. It stops instead,
unless `on_partial_checkpoint` allows it to start over. If an older checkpoint is complete, the job falls back to it
with a warning. A checkpoint that was never finished has no value and blocks nothing.
"""

from .....protocol.host.text import plural
from .....protocol.log_events.checkpoints import PartialDeletedEvent
from .....protocol.settings import LOCAL
from ...state import wording
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord

_FIX = (
    "to resume, mount the missing disks or start the job on the nodes that have them; to start over from step 0, "
    f"give --on-partial-checkpoint=start_over or another {LOCAL}"
)


def missing_ranks(record: CheckpointRecord, reachable: frozenset[str]) -> list[int]:
    """Return the ranks whose local checkpoint shards are on no reachable node."""
    return [rank for rank in range(record.world_size) if reachable.isdisjoint(record.local.usable_holders(rank))]


def may_have_been_complete(job: JobState, record: CheckpointRecord) -> bool:
    """Return False if the local checkpoint is known to be unfinished or unusable."""
    if record.local.complete or record.ours:
        return record.local.sound
    return record.confirmed and not record.local.dropped and not _has_all_disks(job, record)


def _has_all_disks(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the same job's checkpoint of an earlier resilient function is complete, which shows that no disk is
    missing. Such a checkpoint has confirmed the directories before this function saved anything."""
    reachable = job.daemons.reachable()
    earlier = (other for other in job.saves.records.values() if other.function < record.function)
    return any(other.save.attempt_id == record.save.attempt_id and other.local_is_good(reachable) for other in earlier)


def refusal(job: JobState, allowed: list[CheckpointRecord]) -> str | None:
    """Explain why the job must not start from step 0, or return None if it may.

    Args:
        allowed: The checkpoints that the next round could resume from. None of them is usable.
    """
    if job.settings.on_partial_checkpoint == "start_over":
        return None
    reachable = job.daemons.reachable()
    for record in sorted(allowed, key=lambda record: (record.step, record.age), reverse=True):
        if may_have_been_complete(job, record) and (missing := missing_ranks(record, reachable)):
            shards = f"the {plural(len(missing), 'shard')} of {wording.ranks(missing)}"
            return (
                f"the local checkpoint of step {record.step} lacks {shards} ({_nodes(job, record, reachable)}), and "
                f"there is no other checkpoint; nothing was deleted from {job.settings.non_persistent_local_ckpt_dir}"
                f"; {_FIX}"
            )
    return None


def _nodes(job: JobState, record: CheckpointRecord, reachable: frozenset[str]) -> str:
    holders = record.local.held.keys()
    present = {agent.node for agent in job.roster.attached}
    groups = {
        "nodes with shards": holders & reachable,
        "unreachable nodes with shards": holders - reachable,
        "nodes without any shard": present - holders,
    }
    return "; ".join(f"{label}: {wording.listing(sorted(nodes))}" for label, nodes in groups.items() if nodes)


def log_deletion(job: JobState, record: CheckpointRecord) -> None:
    """Log that retention deletes the remaining shards of a checkpoint that the job could not resume from."""
    text = f"deleting the remaining shards of the incomplete local checkpoint of step {record.step}"
    text += ": newer local checkpoints need their room"
    job.log(PartialDeletedEvent(text, level="warning", brief="", step=record.step))
