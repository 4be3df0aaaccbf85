"""Saves of the present round that cannot be complete any more, while ranks may still be writing their parts of them.

A rank that skips a save does so alone. If the others went on with theirs, their buffers would be in use a little
longer, so that they might skip the next save, which the first one takes: under lasting load no save would ever be
complete. So all ranks are told to give it up at once.

Only a failure can cancel a save, and the list changes only when a save comes to it: a normal save costs nothing here,
and a cancelled one is told once.
"""

from ..state.job_state import JobState
from ..state.saves import OnTier, SaveRecord

LISTED = 16
"""Saves at most, the newest ones. A rank has two buffers, so those that it still writes are among them."""


def consider(job: JobState, record: SaveRecord) -> None:
    """A rank has failed to write its shard, or skipped it: whether every tier that it goes to lacks one for ever."""
    listed = job.round.checkpoints.cancelled
    lacking = all(tier.dropped or (tier.failed and not tier.complete) for tier in _goes_to(job, record))
    if lacking and record.save not in listed and _is_awaited(job, record):
        kept = [save for save in listed if _is_awaited(job, job.saves.records.get(save))]
        job.round.checkpoints.cancelled = tuple(sorted((*kept, record.save))[-LISTED:])
        if job.round.checkpoints.cancelled != listed:
            job.touch_all()


def _is_awaited(job: JobState, record: SaveRecord | None) -> bool:
    """Whether ranks have still to say what became of it; when all have, it is dropped."""
    return record is not None and any(not tier.dropped for tier in _goes_to(job, record))


def _goes_to(job: JobState, record: SaveRecord) -> list[OnTier]:
    if record.alone is not None:
        return [record.on[record.alone]]
    settings = job.settings
    folders = ((record.local, settings.non_persistent_local_ckpt_dir), (record.durable, settings.save))
    return [tier for tier, folder in folders if folder is not None]
