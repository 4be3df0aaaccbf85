"""Plans a *rescue*: the checkpoint of a finished step that the survivors of a fault save. Changes no state.

Rules:
1. Each rank must provide the step, by itself or through a replica that has a backup of its state.
2. A rescue goes to the local tier. It also goes to the durable tier if the job may end, if a node is leaving, or if the
   fault has prevented a periodic durable checkpoint, which frequent faults would otherwise starve. It avoids a full
   tier.
3. If the trainer has begun to save the same step, the survivors complete that checkpoint instead.
4. A rescue that is large or slow is only staged, and its write is carried into the next round. It then does not hold
   up the restart, unless the shard of a dead rank is large, because a replica streams that.
"""

from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.reports.rescue import RescueOffer, RescueOrder
from ...state import wording
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord
from .. import lower_steps, resumable, speeds
from . import costs, writes

STAGED_BYTES = 8 << 20
STAGED_S = 1.0
"""A rescue is staged from this size of a shard, or this time to write it. Below both, there is no wait to avoid."""


class NoRescue(Exception):
    """A step is not saved at the fault. The message says why."""


class RescuePlan(NamedTuple):
    """How the survivors can save one step."""

    order: RescueOrder
    holds_up_restart: bool
    """Whether the ranks idle until it is written."""
    is_periodic: bool
    """Whether it takes the place of a periodic checkpoint."""


def offered_steps(job: JobState) -> list[int]:
    """Return the steps that the waiting survivors offer to save, highest first."""
    steps: set[int] = set()
    for rank in job.round.to_settle:
        offer = job.round.rescue.offers[rank]
        steps.update((offer.step, offer.next_step))
    return sorted((step for step in steps if step >= 0), reverse=True)


def plan(job: JobState, step: int) -> RescuePlan | None:
    """Return how the waiting survivors can save `step`, or None if it is saved already. Raises NoRescue."""
    round = job.round
    settings = job.settings
    is_overdue = _is_durable_overdue(job, step) and costs.durable_rescue_pays(job, step)
    needs_durable = settings.save is not None and (is_overdue or costs.may_lose_local_tier(job))
    if resumable.usable_step(job, durable=needs_durable) >= step or lower_steps.is_below_resume(job, step):
        return None

    offers = _offers_of(job, step)
    save = SaveId(step, job.epoch, round.index)
    record = job.saves.records.get(save)
    joins = _has_trainer_begun(job, save, offers.values())
    tiers = _tiers(job, record, needs_durable=needs_durable, joins=joins)

    absent = tuple(rank for rank in round.assignments if rank not in offers)
    covered = writes.staged_ranks(job, (save, tiers[0]))
    if record is not None:
        covered.update(record.on[tiers[0]].digests)
    stand_ins = _stand_ins([rank for rank in absent if rank not in covered], offers, step)

    stages = _is_staged(job, tiers, offers.values(), joins=joins)
    streams_large_shard = bool(stand_ins) and (joins or any(offer.has_chunks for offer in offers.values()))
    order = RescueOrder(
        round=round.index,
        step=step,
        tiers=tiers,
        absent=absent,
        stand_ins=stand_ins,
        joins=joins,
        limit_s=min(settings.barrier_timeout, settings.save_timeout),
        total_s=settings.save_timeout if settings.save_is_total else inf,
        stages=stages,
    )
    return RescuePlan(order, holds_up_restart=not stages or streams_large_shard, is_periodic=joins or is_overdue)


def _offers_of(job: JobState, step: int) -> dict[int, RescueOffer]:
    """Return the offers of the waiting survivors that can save `step`, in rank order."""
    offers: dict[int, RescueOffer] = {}
    for rank in sorted(job.round.to_settle):
        offer = job.round.rescue.offers[rank]
        if step in (offer.step, offer.next_step):
            offers[rank] = offer
    return offers


def _has_trainer_begun(job: JobState, save: SaveId, offers: Collection[RescueOffer]) -> bool:
    """Whether any rank had begun the trainer's own checkpoint `save` at the fault."""
    if save in job.saves.records or any(writes.staged_ranks(job, (save, tier)) for tier in Tier):
        return True
    return any(offer.saving and offer.step == save.step for offer in offers)


def _stand_ins(absent: list[int], offers: Mapping[int, RescueOffer], step: int) -> tuple[tuple[int, int], ...]:
    """Pair each absent rank with the lowest replica that has a backup of its state at `step`. Raises NoRescue."""
    replica_of: dict[int, int] = {}
    for replica, offer in offers.items():
        for rank, backup_step in offer.backups:
            if backup_step == step:
                replica_of.setdefault(rank, replica)
    lost = [rank for rank in absent if rank not in replica_of]
    if lost:
        raise NoRescue(f"no surviving replica has the state of {wording.ranks(lost)}")
    return tuple((rank, replica_of[rank]) for rank in absent)


def _is_staged(job: JobState, tiers: tuple[Tier, ...], offers: Collection[RescueOffer], *, joins: bool) -> bool:
    """Whether the ranks leave their shards with their writer processes, and do not wait for the disk."""
    sizes = [offer.staging_bytes for offer in offers]
    can_be_carried = all(sizes) and all(writes.allows_carrying(job, tier) for tier in tiers)
    if not can_be_carried or costs.may_lose_local_tier(job):
        return False
    if joins or max(sizes) >= STAGED_BYTES:
        return True
    return any((speeds.write_s(job, tier) or 0.0) >= STAGED_S for tier in tiers)


def _tiers(job: JobState, record: CheckpointRecord | None, *, needs_durable: bool, joins: bool) -> tuple[Tier, ...]:
    """Return the tiers to write. A checkpoint that the trainer has begun is completed on one tier only."""
    settings = job.settings
    avoids_local = settings.save is not None and job.speeds.full.keys() == {Tier.LOCAL}
    if settings.non_persistent_local_ckpt_dir is None or avoids_local:
        tier = Tier.DURABLE
    elif joins:
        tier = _tier_to_complete(job, record, needs_durable=needs_durable)
    elif needs_durable:
        return (Tier.LOCAL, Tier.DURABLE)
    else:
        return (Tier.LOCAL,)
    if record is not None and (record.on[tier].failed or record.on[tier].dropped):
        raise NoRescue("a rank has failed to write its checkpoint, or has skipped it")
    return (tier,)


def _tier_to_complete(job: JobState, record: CheckpointRecord | None, *, needs_durable: bool) -> Tier:
    if record is not None and not record.local.held.keys() <= job.daemons.reachable():
        # The controller has recorded the digests of the shards on a lost node, so those cannot be written again.
        if job.settings.save is None:
            raise NoRescue("its checkpoint has shards on a lost node")
        return Tier.DURABLE
    if needs_durable and (Tier.DURABLE not in job.speeds.full or costs.may_lose_local_tier(job)):
        return Tier.DURABLE
    return Tier.LOCAL


def _is_durable_overdue(job: JobState, step: int) -> bool:
    """Whether a durable checkpoint was due or begun by `step`, and has not been completed."""
    if job.settings.save is None:
        return False
    durable_step = resumable.durable_step(job, step)
    interval = job.settings.save_interval
    if isinstance(interval, int):
        return step // interval > durable_step // interval
    for record in job.saves.records.values():
        is_of_round = record.function == job.completed and record.ours and record.save.round == job.round.index
        if is_of_round and record.step > durable_step and record.alone is not Tier.LOCAL and not record.is_extra:
            return True
    return False
