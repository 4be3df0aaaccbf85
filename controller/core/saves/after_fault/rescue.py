"""Plans a *rescue*: the checkpoint of a finished step that the survivors of a fault save. Changes no state.

Rules:
1. Each rank must provide the step, by itself or through a replica that has a backup of its state.
2. A rescue goes to the local tier. It also goes to the durable tier if the job stops, if a node is leaving, or if the
   fault has prevented a periodic durable checkpoint, which frequent faults would otherwise starve. A tier that is
   failing, or has lost shards of the step, comes last.
3. The survivors write the shards that the tier lacks, for whatever reason: the trainer may have begun, skipped or
   failed to save the same step. They keep their state until none is lacking, or they have tried every tier. After a
   further death they try the tiers again.
4. A rescue that is large or slow is only staged, and its write is carried into the next round. It then does not hold
   up the restart, unless the shard of a dead rank is large, because a replica streams that.
5. A node that cannot write to `save` uses only the local tier. Without one, replicas stand in for its ranks.
"""

from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

from .....protocol.checkpoints import SaveId, Tier
from .....protocol.reports.rescue import RescueOffer, RescueOrder
from ...state import wording
from ...state.job_state import JobState
from ...state.transfers import WriteKey
from .. import retention, safety
from ..risk import risk
from ..tracking import extras, lower_steps, node_failures, record_limits, speeds
from ..trust import trust
from . import costs, writes

STAGED_BYTES = 8 << 20
STAGED_S = 1.0
"""A rescue is staged from this size of a shard, or this time to write it. Below both, there is no wait to avoid."""


class NoRescue(Exception):
    """A step is not saved at the fault. The message says why."""


class NoReplica(NoRescue):
    """Only ranks that have failed had a part of the step's state."""

    def __init__(self, ranks: str, why: str) -> None:
        super().__init__(f"the state of {ranks} is lost: {why}")
        self.without_loss = f"for {ranks}, {why}"
        """The reason for a job whose standby checkpoint may still hold that state."""


class Unsettled(Exception):
    """The plan depends on a report about the write `key`; see `writes.is_unsettled`."""

    def __init__(self, key: WriteKey) -> None:
        super().__init__(key)
        self.key = key


class RescuePlan(NamedTuple):
    """How the survivors can save one step."""

    order: RescueOrder
    holds_up_restart: bool
    """Whether the ranks idle until it is written."""
    is_periodic: bool
    """Whether it takes the place of a periodic checkpoint."""
    needs_durable: bool


def offered_steps(job: JobState) -> list[int]:
    """Return the steps that the waiting survivors offer to save, highest first. A rescue keeps its step."""
    if job.round.rescue.attempts:
        return [job.round.rescue.step]
    steps: set[int] = set()
    for offer in _usable_offers(job).values():
        steps.update((offer.step, offer.next_step))
    return sorted((step for step in steps if step >= 0), reverse=True)


def plan(job: JobState, step: int, *, may_wait: bool) -> RescuePlan | None:
    """Return how the waiting survivors can save `step`, or None if it is saved already.

    Raises:
        NoRescue: If no tier is left.
        Unsettled: Only with `may_wait`.
    """
    rescue = job.round.rescue
    save = job.save_id(step)
    offers = _offers_of(job, step)
    # Keep the first attempt's view: by now, the rescue's own shards would look like the trainer's.
    if rescue.attempts:
        joins = rescue.attempts[0].joins
        is_periodic = rescue.is_periodic
        needs_durable = rescue.needs_durable
    else:
        joins = _has_trainer_begun(job, save, offers.values())
        is_overdue = _is_durable_overdue(job, step) and costs.durable_rescue_pays(job, step)
        needs_durable = job.settings.save is not None and (is_overdue or costs.is_leaving_nodes(job))
        if node_failures.unwritable_ranks(job) and node_failures.has_working_local_tier(job):
            needs_durable = False
        is_periodic = is_overdue or (joins and not _strays_into_save(job, save, needs_durable=needs_durable))
    if safety.usable_step(job, durable=needs_durable) >= step or lower_steps.is_below_resume(job, step):
        return None
    finished = [tier for tier in Tier if _is_finished(job, (save, tier), offers)]
    if Tier.DURABLE in finished or (finished and not needs_durable):
        return None

    refusal = NoRescue("no tier is left to try")
    for tier in _preferred_tiers(job, save, prefers_durable=joins and needs_durable):
        if tier in finished or _was_tried(job, tier, offers, finished):
            continue
        if may_wait and writes.is_unsettled(job, (save, tier)):
            raise Unsettled((save, tier))
        tiers = (tier,)
        if tier is Tier.LOCAL and needs_durable and not joins and not rescue.attempts:
            tiers = (Tier.LOCAL, Tier.DURABLE)
        try:
            order = _order(job, save, tiers, offers, joins=joins)
        except NoRescue as error:
            refusal = error
            continue
        has_large_shards = order.fills_gaps or any(offer.has_chunks for offer in offers.values())
        holds_up_restart = not order.stages or (bool(order.stand_ins) and has_large_shards)
        return RescuePlan(order, holds_up_restart, is_periodic, needs_durable)
    raise refusal


def _order(
    job: JobState, save: SaveId, tiers: tuple[Tier, ...], offers: Mapping[int, RescueOffer], *, joins: bool
) -> RescueOrder:
    """Return the order to write the shards that the first of `tiers` lacks. Raises NoRescue."""
    round = job.round
    settings = job.settings
    tier = tiers[0]
    if retention.is_being_deleted(job, save, tier):
        raise NoRescue("its failed checkpoint has not been deleted yet")
    covered = writes.written_ranks(job, (save, tier)) | writes.confirmed_ranks(job, (save, tier))
    absent = tuple(rank for rank in round.assignments if rank not in offers)
    stand_ins = _stand_ins(job, [rank for rank in absent if rank not in covered], offers, save.step)
    is_being_written = any(tier in offer.writing for offer in offers.values())  # as of the offers, which may be old
    is_empty = record_limits.was_deleted(job, save, tier) or not (covered or is_being_written)
    record = job.saves.records.get(save)
    # After a failure, other ranks' writes may be about to fail too, which a staged rescue would not wait to see.
    has_failed = bool(round.rescue.attempts) or (record is not None and bool(record.on[tier].failed) and not is_empty)
    if node_failures.ranks_without_tier(job):  # their writers may yet report a failure of this step
        has_failed = True
    return RescueOrder(
        round=round.index,
        step=save.step,
        tiers=tiers,
        absent=absent,
        stand_ins=stand_ins,
        joins=joins or not is_empty,
        limit_s=min(settings.barrier_timeout, settings.save_timeout),
        total_s=settings.save_timeout if settings.save_is_total else inf,
        stages=not has_failed and _is_staged(job, tiers, offers.values(), joins=joins),
        starts_over=joins and is_empty,
        attempt=round.rescue.next_attempt,
    )


def _offers_of(job: JobState, step: int) -> dict[int, RescueOffer]:
    """Return the offers of the waiting survivors that can save `step`, in rank order."""
    return {rank: offer for rank, offer in _usable_offers(job).items() if step in (offer.step, offer.next_step)}


def _usable_offers(job: JobState) -> dict[int, RescueOffer]:
    """Return the offers of the waiting ranks whose devices work, in rank order."""
    round = job.round
    survivors = round.to_settle - trust.ranks_with_failed_device(round) - node_failures.ranks_without_tier(job)
    return {rank: round.rescue.offers[rank] for rank in sorted(survivors)}


def have_whole_state(job: JobState, step: int) -> bool:
    """Whether the survivors have all ranks' state after `step`, without the help of any checkpoint."""
    offers = _offers_of(job, step)
    backed_up = {rank for offer in offers.values() for rank, backup_step in offer.backups if backup_step == step}
    return len(offers.keys() | backed_up) == job.round.size


def _has_trainer_begun(job: JobState, save: SaveId, offers: Collection[RescueOffer]) -> bool:
    """Whether any rank had begun the trainer's own checkpoint `save` at the fault."""
    if save in job.saves.records or any(writes.staged_ranks(job, (save, tier)) for tier in Tier):
        return True
    return any(offer.saving and offer.step == save.step for offer in offers)


def _strays_into_save(job: JobState, save: SaveId, *, needs_durable: bool) -> bool:
    """Whether the rescue would put a checkpoint that was meant for the local tier among the script's own."""
    record = job.saves.records.get(save)
    if record is None or record.alone is not Tier.LOCAL or not extras.is_left_to_script(job):
        return False
    return needs_durable or Tier.LOCAL in job.speeds.failing


def _stand_ins(
    job: JobState, absent: list[int], offers: Mapping[int, RescueOffer], step: int
) -> tuple[tuple[int, int], ...]:
    """Pair each absent rank with the lowest replica that has a backup of its state at `step`. Raises NoRescue."""
    replica_of: dict[int, int] = {}
    for replica, offer in offers.items():
        for rank, backup_step in offer.backups:
            if backup_step == step:
                replica_of.setdefault(rank, replica)
    lost = [rank for rank in absent if rank not in replica_of]
    if lost:
        senders = {rank for offer in offers.values() for rank in offer.senders}
        cause = risk.why_no_copy(job, lost[0], has_any_replicas=bool(senders))
        if cause is not None:
            why = f"no other rank has a copy, because {cause}"
        elif senders.issuperset(lost):
            why = "no replica has received the end of that step"
        elif senders:
            why = "no replica with a copy of it has survived"
        else:
            why = "no surviving rank has a copy"
        raise NoReplica(wording.ranks(lost), why)
    return tuple((rank, replica_of[rank]) for rank in absent)


def _is_staged(job: JobState, tiers: tuple[Tier, ...], offers: Collection[RescueOffer], *, joins: bool) -> bool:
    """Whether the ranks leave their shards with their writer processes, and do not wait for the disk."""
    sizes = [offer.staging_bytes for offer in offers]
    can_be_carried = all(sizes) and all(writes.allows_carrying(job, tier) for tier in tiers)
    if not can_be_carried or costs.must_finish_writes(job, tiers):
        return False
    if joins or max(sizes) >= STAGED_BYTES:
        return True
    return any((speeds.write_s(job, tier) or 0.0) >= STAGED_S for tier in tiers)


def _is_finished(job: JobState, key: WriteKey, offers: Mapping[int, RescueOffer]) -> bool:
    """Whether each shard is written on a tier, or an attempt has left it with a writer process."""
    ranks = writes.written_ranks(job, key)
    if attempts := job.round.rescue.attempts:
        staged = writes.confirmed_ranks(job, key)
        if not attempts[-1].stages:  # the survivors have waited for their writes in vain
            staged.difference_update(offers)
        ranks |= staged
    return len(ranks) == job.round.size


def _preferred_tiers(job: JobState, save: SaveId, *, prefers_durable: bool) -> list[Tier]:
    """Return the job's tiers, best first."""
    directories = {Tier.LOCAL: job.settings.non_persistent_local_ckpt_dir, Tier.DURABLE: job.settings.save}
    tiers = [tier for tier, directory in directories.items() if directory is not None]
    if job.round.transfers.tier_obstacle is not None:
        tiers.remove(Tier.LOCAL)
    if prefers_durable:
        tiers.reverse()
    avoided = set(job.speeds.failing)
    if has_lost_shards(job, save):
        avoided.add(Tier.LOCAL)
    # Even a failing durable tier is a better chance than a local one that may be gone.
    if costs.is_leaving_nodes(job):
        avoided.discard(Tier.DURABLE)
    tiers.sort(key=lambda tier: tier in avoided)
    return tiers


def has_lost_shards(job: JobState, save: SaveId) -> bool:
    """Whether a node has left with local shards of `save`. If it returns, they would conflict with their rewrites."""
    record = job.saves.records.get(save)
    if record is None or record.local.dropped:
        return False
    return len(writes.written_ranks(job, (save, Tier.LOCAL))) < len(record.local.digests)


def _was_tried(job: JobState, tier: Tier, offers: Mapping[int, RescueOffer], finished: Collection[Tier]) -> bool:
    """Whether the same survivors have tried `tier`. They reach an order's second tier only by finishing its first."""
    # The survivors can only become fewer, so the same number of them means the same ranks.
    orders = (order for order in job.round.rescue.attempts if len(order.absent) + len(offers) == job.round.size)
    return any(tier is order.tiers[0] or (tier in order.tiers and order.tiers[0] in finished) for order in orders)


def _is_durable_overdue(job: JobState, step: int) -> bool:
    """Whether a durable checkpoint was due or begun by `step`, and has not been completed."""
    if job.settings.save is None:
        return False
    durable_step = max(safety.durable_step(job, step), 0)
    retain_interval = job.settings.save_retain_interval
    if retain_interval is not None and step // retain_interval > durable_step // retain_interval:
        return True
    interval = job.settings.save_interval
    if isinstance(interval, int):
        return step // interval > durable_step // interval
    for record in job.saves.records.values():
        is_of_round = record.function == job.completed and record.ours and record.save.round == job.round.index
        if is_of_round and record.step > durable_step and record.alone is not Tier.LOCAL and not record.is_extra:
            return True
    return False
