"""Lets the optional local tier make do with room for two checkpoints instead of three.

Rules:
1. The tier is *tight* in a round in which a rank has found too little room for three, or a shard or a copy could not be
   stored. The next round begins tight too, because it writes before its ranks have measured.
2. A checkpoint is *protected* once it has its copies and, if the job's losses are seen, a finite one has followed it.
   A tight tier keeps the newest protected checkpoint, and those that are about to succeed it. If none has all its
   copies, the one that best survives the loss of a node counts as protected.
3. The newest checkpoint stays too, even if it cannot become protected, unless the tier is failing.
4. The next automatic checkpoint waits until the previous one is protected and the older one is gone
   (`checkpoint_io/saving/due_steps.py`). A write that failed instead could take the room of the previous one's copies.

The price is that a checkpoint that turns out to be bad falls back to `save`, and not to an older local one.
"""

from .....protocol.checkpoints import SaveId, Tier
from ...state.job_state import JobState
from ...state.phase import JobPhase
from ...state.saves import CheckpointRecord
from ..trust import divergence
from . import shard_replication


def note_shortage(job: JobState) -> None:
    job.speeds.tight_round = job.round.index


def is_tight(job: JobState) -> bool:
    since = job.speeds.tight_round
    return since is not None and job.round.index <= since + 1 and job.settings.has_optional_tier


def may_make_room(job: JobState) -> bool:
    """Whether the tier is tight, and the job trains with all its nodes, so that it is known which shards are of use."""
    is_training = job.phase is JobPhase.RUNNING and not job.round.to_enter and not job.round.faults.reports
    return is_training and is_tight(job) and not job.roster.away and not job.awaits_reconnection


def needed(job: JobState, good: list[CheckpointRecord]) -> set[SaveId]:
    """Return the checkpoints that a tight tier keeps. `good` holds the usable local ones, newest first."""
    sound = [record for record in good if not _may_be_unsound(job, record)]
    candidates = shard_replication.kept_for_node_loss(job, sound) or sound or good
    if not candidates:
        return set()
    protected = candidates[0]
    kept = [protected, *(record for record in good if record.age > protected.age and _is_settling(job, record))]
    # A job that stops may need the newest one for its final copy.
    if Tier.LOCAL not in job.speeds.failing or job.stop.request is not None:
        kept.append(good[0])
    return {record.save for record in kept}


def _may_be_unsound(job: JobState, record: CheckpointRecord) -> bool:
    return divergence.awaits_loss(job, record.save) or divergence.may_have_ruined(job, record)


def _is_settling(job: JobState, record: CheckpointRecord) -> bool:
    return record.save in job.saves.copying or _expects_loss(job, record)


def _expects_loss(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the loss that decides about `record` is still to come. None follows a checkpoint of an earlier round."""
    if not job.is_of_round(record.save) or divergence.may_have_ruined(job, record):
        return False
    return divergence.awaits_loss(job, record.save)


def is_clearing(job: JobState) -> bool:
    """Whether the room for the next checkpoint is about to become free. This scans no shards."""
    saves = job.saves
    if saves.copying or shard_replication.may_follow(job):
        return True
    if saves.last_local is not None and _expects_loss(job, saves.last_local):
        return True
    if any(job.daemons.speaker(node) is not None for node in saves.local_prunes):
        return True
    # A writer keeps a deleted shard open, and so in memory, while it copies that to `save`.
    copied = (saves.records.get(save) for save, tier in job.round.transfers.writes if tier is Tier.DURABLE)
    return any(record is not None and record.local.dropped for record in copied)
