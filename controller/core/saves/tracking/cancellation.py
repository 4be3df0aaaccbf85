"""Cancels checkpoints of the current round that can no longer complete, while other ranks may still be writing them.

A rank decides by itself to skip a checkpoint. If the other ranks kept writing theirs, their staging buffers would stay
busy, and they might skip the next checkpoint, which the first rank does write. Under sustained load no checkpoint would
ever complete. All ranks are therefore notified to abandon the checkpoint immediately.

The same holds for the durable part of a checkpoint that one rank has replaced by a newer one, once the local part is
complete.

Only these and a stop cancel a checkpoint. The list changes only when one is added. A successful checkpoint costs
nothing here, and each cancellation is broadcast once.
"""

from .....protocol.checkpoints import SaveId, ShardFailure
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord, OnTier

LISTED = 16
"""Only this many of the newest cancellations are sent. A rank has two buffers, so it is writing at most two."""


def consider(job: JobState, record: CheckpointRecord) -> None:
    """After a rank failed to write or skipped its shard, cancel the checkpoint if it can complete on no tier."""
    lacking = all(tier.dropped or (tier.failed and not tier.complete) for tier in _target_tiers(job, record))
    if lacking and _is_awaited(job, record):
        cancel(job, record.save)


def cancel(job: JobState, save: SaveId) -> None:
    """Order all ranks to abandon their unwritten shards of a checkpoint."""
    listed = job.round.checkpoints.cancelled
    writing = {unfinished for unfinished, _ in job.round.transfers.writes}
    if save not in listed:
        # An older cancellation stays listed only while a rank may still have to act on it.
        kept = [older for older in listed if older in writing or _is_awaited(job, job.saves.records.get(older))]
        job.round.checkpoints.cancelled = tuple(sorted((*kept, save))[-LISTED:])
        if job.round.checkpoints.cancelled != listed:
            job.touch_all()


def _is_awaited(job: JobState, record: CheckpointRecord | None) -> bool:
    """Whether some ranks have yet to report on the checkpoint. It is dropped once all have."""
    return record is not None and any(not tier.dropped for tier in _target_tiers(job, record))


def _target_tiers(job: JobState, record: CheckpointRecord) -> list[OnTier]:
    if record.local.complete and ShardFailure.REPLACED in record.durable.failures.values():
        return [record.durable]
    if record.alone is not None:
        return [record.on[record.alone]]
    settings = job.settings
    directories = ((record.local, settings.non_persistent_local_ckpt_dir), (record.durable, settings.save))
    return [tier for tier, directory in directories if directory is not None]
