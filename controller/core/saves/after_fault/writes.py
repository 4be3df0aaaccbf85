"""Finds out which unfinished writes of a failed round can still complete, and which can be carried into the next."""

from .....protocol.checkpoints import Tier
from ...state.job_state import JobState
from ...state.roster import ALIVE
from ...state.round import RoundState
from ...state.saves import CheckpointRecord
from ...state.transfers import WriteKey
from .. import retention
from ..tiers import untracked
from ..tracking import node_failures

MAX_FAILED_RESTORES = 2
"""After this many failed restores from memory, the trainer is taken to read shards of other nodes, and no write is
carried again."""


def can_complete(job: JobState, key: WriteKey) -> bool:
    """Whether each rank has written its shard, or has staged it in a rank or writer process that is still alive."""
    round = job.round
    save, tier = key
    if save in round.checkpoints.cancelled:
        return False
    written_count = 0
    record = job.saves.records.get(save)
    if record is not None:
        if record.on[tier].dropped:
            return False
        written_count = len(record.on[tier].digests)
    unwritten = round.transfers.writes[key].shards
    if tier is Tier.DURABLE and not node_failures.unwritable_ranks(job).isdisjoint(unwritten):
        return False
    # Some rank has neither written nor staged its shard, and it has left the round.
    if len(unwritten) + written_count < round.size:
        return False
    held_by_ranks = unwritten.keys() - staged_ranks(job, key)
    if held_by_ranks and save.step == round.rescue.step:
        return False  # ranks wait for a streamed rescue by themselves, so they have given up an unfinished one
    return all(_has_survived(round, rank) for rank in held_by_ranks)


def is_futile(job: JobState, record: CheckpointRecord, tier: Tier) -> bool:
    """Whether a checkpoint has failed on `tier`, and no survivor offers to supply the missing shards in a rescue."""
    if not record.is_futile(tier):
        return False
    offers = job.round.rescue.offers.values()
    return not (job.is_of_round(record.save) and any(offer.step == record.step for offer in offers))


def _has_survived(round: RoundState, rank: int) -> bool:
    record = round.assignments[rank]
    return record.standing in ALIVE and record.state.generation == round.generations[rank]


def staged_ranks(job: JobState, key: WriteKey) -> set[int]:
    """Return the ranks whose shards writer processes are writing, whether or not those ranks are alive."""
    write = job.round.transfers.writes.get(key)
    if write is None:
        return set()
    ranks = write.shards.keys() & write.staged.keys()
    return {rank for rank in ranks if not job.round.assignments[rank].agent.lost}


def confirmed_ranks(job: JobState, key: WriteKey) -> set[int]:
    """Return the `staged_ranks` that a rescue may rely on: their shards are known to have reached the writers."""
    ranks = staged_ranks(job, key) - node_failures.ranks_without_tier(job)
    return {rank for rank in ranks if rank not in job.round.transfers.writes[key].unconfirmed}


def written_ranks(job: JobState, key: WriteKey) -> set[int]:
    """Return the ranks whose shards are written, and have not been lost since."""
    save, tier = key
    record = job.saves.records.get(save)
    if record is None or record.on[tier].dropped:
        return set()
    if tier is Tier.LOCAL:
        reachable = job.daemons.reachable()
        return {rank for rank in record.local.holders if not reachable.isdisjoint(record.local.usable_holders(rank))}
    if record.on[tier].complete:
        return set(range(record.world_size))
    return set(record.on[tier].digests)


def is_unsettled(job: JobState, key: WriteKey) -> bool:
    """Whether it is not known yet if a dead rank's shard will be written, or the checkpoint is still being deleted."""
    write = job.round.transfers.writes.get(key)
    if write is not None and (write.unconfirmed or _may_be_refused(job, key) or _may_be_lost(job, key)):
        return True
    return retention.is_being_deleted(job, *key)


def _may_be_refused(job: JobState, key: WriteKey) -> bool:
    """Whether a local disk has yet to accept the shard of a dead rank, for which a replica could still stand in.

    A full or read-only disk refuses the first byte, so the replica need not stay for the whole write.
    """
    save, tier = key
    if tier is not Tier.LOCAL:
        return False
    offers = job.round.rescue.offers
    shards = job.round.transfers.writes[key].shards
    unbegun = {rank for rank in staged_ranks(job, key) - offers.keys() if not shards[rank].nbytes}
    return _has_replica(job, unbegun, save.step)


def _may_be_lost(job: JobState, key: WriteKey) -> bool:
    """Whether a staged shard is on a node that has yet to reconnect, and a replica could still stand in."""
    save, _ = key
    if not job.links:
        return False
    disconnected = {rank for rank in staged_ranks(job, key) if job.round.assignments[rank].agent.name in job.links}
    return _has_replica(job, disconnected, save.step)


def _has_replica(job: JobState, ranks: set[int], step: int) -> bool:
    """Whether a waiting survivor has the state of one of `ranks` after `step`."""
    if not ranks:
        return False
    backups = (backup for offer in job.round.rescue.offers.values() for backup in offer.backups)
    return any(rank in ranks and backup_step == step for rank, backup_step in backups)


def can_be_carried(job: JobState, key: WriteKey) -> bool:
    """Whether each unwritten shard is with a writer process that serves readers, and the tier allows carrying."""
    _, tier = key
    write = job.round.transfers.writes[key]
    is_served = all(rank in write.staged and write.staged[rank].address for rank in write.shards)
    return is_served and allows_carrying(job, tier)


def allows_carrying(job: JobState, tier: Tier) -> bool:
    """Whether a write to `tier` may be carried. A framework chooses its checkpoint by what its directory holds."""
    if job.stop.holds or job.saves.failed_restores >= MAX_FAILED_RESTORES:
        return False
    return tier is Tier.LOCAL or job.settings.trainer_save_dir is None or untracked.is_default(job)
