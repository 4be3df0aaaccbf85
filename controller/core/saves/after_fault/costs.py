"""Estimates how long keeping unsaved steps holds up the job, and how long a delay those steps are worth.

Steps are worth the time to compute them again, with these exceptions:

1. A job that is stopping computes nothing again, so its steps are worth any wait.
2. Steps that were already given up once are kept the second time. Otherwise a job whose faults come faster than a
   write would never advance.
3. Steps that are safe on the local tier are worth only DURABLE_SHARE of their time for a durable checkpoint.
4. A rescue, a standby checkpoint or a carried write is always worth ALWAYS_PAYS_S. The first two are worth any wait if
   the job is leaving a node.
5. Despite 3 and 4, a standby checkpoint that a replicated local tier takes is worth no wait for the durable tier, if
   the job continues. Such a wait would add a whole save to every restart. Until the shards have their copies, a lost
   node takes the job back to the local checkpoint before, as it does at any other time.

Without a measurement (`saves/tracking/speeds.py`), the estimates favour keeping the steps.
"""

from collections.abc import Collection, Sequence
from math import inf
from typing import NamedTuple

from .....protocol.checkpoints import Tier
from ...state.job_state import JobState
from ...state.roster import ALIVE, SlotStatus
from ...state.transfers import ForgoneWork, WriteKey
from .. import safety
from ..tracking import speeds
from ..trust import trust
from . import standbys, writes

ALWAYS_PAYS_S = 5.0
"""A delay this short is always accepted. Restarts vary by as much, and repeated steps repeat their side effects."""
DURABLE_SHARE = 0.25
"""Work that is safe on the local tier is worth a wait for the durable tier of this fraction of its duration."""
OVERRUN = 2.0
"""Allows for a wrong estimate, so that a nearly finished checkpoint is not discarded."""


class Tradeoff(NamedTuple):
    """The two sides of the decision on one write."""

    cost_s: float
    """How long the write holds up the job, or 0 if that is unknown."""
    worth_s: float
    """The delay that its steps justify."""

    @property
    def pays(self) -> bool:
        return self.cost_s <= self.worth_s

    @property
    def gain_s(self) -> float:
        return self.worth_s - self.cost_s

    @property
    def longest_wait_s(self) -> float:
        return OVERRUN * self.worth_s


# ---- a rescue -------------------------------------------------------------------------------------------------


def of_rescue(job: JobState, step: int, tier: Tier) -> Tradeoff:
    """Weigh a rescue of `step`, during which all ranks idle, against the fastest other way back to that step."""
    cost_s = speeds.write_s(job, tier) or 0.0
    usable_step = safety.usable_step(job)
    if cost_s <= ALWAYS_PAYS_S or job.stop.holds or is_leaving_nodes(job) or _has_forgone(job, usable_step):
        return Tradeoff(cost_s, inf)
    worth_s = speeds.work_s(job, usable_step, step)
    best = best_unfinished_write(job)
    if best is not None:
        (save, _), other = best
        # The job would wait for that write anyway, so a rescue of the same step is not refused for its cost.
        if other.pays and save.step == step:
            return Tradeoff(cost_s, inf)
        if other.pays:
            worth_s = min(worth_s, other.cost_s + speeds.work_s(job, save.step, step))
    return Tradeoff(cost_s, worth_s)


def durable_rescue_pays(job: JobState, step: int) -> bool:
    """Whether a rescue that the local tier can take should also replace a missed durable checkpoint."""
    if not job.has_local_tier or Tier.LOCAL in job.speeds.failing:
        return True
    # The rescue would queue behind an earlier write, which may retry on a full disk for all of `save_timeout`.
    # `phases/copying.py` brings the step to `save` without holding up the restart.
    if any(tier is Tier.DURABLE and save.step < step for save, tier in job.round.transfers.writes):
        return False
    cost_s = speeds.write_s(job, Tier.DURABLE) or 0.0
    return cost_s <= ALWAYS_PAYS_S or cost_s <= _durable_worth_s(job, step)


def _durable_worth_s(job: JobState, step: int) -> float:
    return DURABLE_SHARE * speeds.work_s(job, max(safety.durable_step(job, step), 0), step)


# ---- a write that has begun -----------------------------------------------------------------------------------


def of_unfinished_writes(job: JobState) -> dict[WriteKey, Tradeoff]:
    """Weigh each write of the failed round that can complete. There is none if the state may be corrupted."""
    if trust.may_be_corrupted(job):
        return {}
    keys = [key for key in job.round.transfers.writes if writes.can_complete(job, key)]
    keys = [key for key in keys if not standbys.is_unwanted(job, *key)]
    keys = [key for key in keys if not _is_outdated_standby(job, key, keys)]
    tradeoffs = {key: _of_unfinished_write(job, key) for key in keys}
    for key in keys:
        if _is_left_to_local_tier(job, key, keys):
            tradeoffs[key] = tradeoffs[key]._replace(worth_s=0.0)
    return tradeoffs


def _is_left_to_local_tier(job: JobState, key: WriteKey, candidates: Sequence[WriteKey]) -> bool:
    """Whether `key` is the durable write of a standby checkpoint that the next round can do without."""
    save, tier = key
    if tier is Tier.LOCAL or save not in job.round.standbys.ranks or not job.speeds.is_replicating:
        return False
    if job.stop.holds or writes.allows_carrying(job, tier) or must_finish_writes(job, [tier]):
        return False
    return (save, Tier.LOCAL) in candidates or safety.usable_step(job) >= save.step


def _is_outdated_standby(job: JobState, key: WriteKey, candidates: Sequence[WriteKey]) -> bool:
    """Whether `key` is a standby checkpoint, and the writer processes have all shards of a later step."""
    save, tier = key
    if save not in job.round.standbys.ranks:
        return False
    later = [(other, on) for other, on in candidates if on is tier and other > save]
    return any(not job.round.transfers.writes[other].unconfirmed for other in later)


def best_unfinished_write(job: JobState) -> tuple[WriteKey, Tradeoff] | None:
    """Return the write whose completion saves the most time, or None if no useful one can complete."""
    tradeoffs = of_unfinished_writes(job)
    useful = [key for key, tradeoff in tradeoffs.items() if tradeoff.worth_s > 0]
    if not useful:
        return None
    best = max(useful, key=lambda key: (tradeoffs[key].gain_s, key))
    return best, tradeoffs[best]


def _of_unfinished_write(job: JobState, key: WriteKey) -> Tradeoff:
    save, tier = key
    usable_step = safety.usable_step(job)
    cost_s = speeds.rest_s(job, key) or 0.0
    worth_s = speeds.work_s(job, usable_step, save.step)
    if worth_s and _has_forgone(job, usable_step):
        worth_s = max(worth_s, cost_s)
    if tier is Tier.DURABLE and safety.usable_step(job, durable=True) < save.step:
        worth_s = max(worth_s, _durable_worth_s(job, save.step))
    if save in job.round.standbys.ranks and safety.usable_step(job, durable=tier is Tier.DURABLE) < save.step:
        worth_s = max(worth_s, ALWAYS_PAYS_S)
        if is_leaving_nodes(job):
            worth_s = inf
    if worth_s and save.step == job.round.rescue.step and _excluded_nodes(job):
        worth_s = inf  # as for a rescue that the ranks write themselves
    if worth_s and job.stop.holds:
        worth_s = inf
    return Tradeoff(cost_s, worth_s)


def of_carried_write(job: JobState, key: WriteKey, older: Sequence[WriteKey]) -> Tradeoff:
    """Weigh the next round's wait for a carried write, which also makes the `older` ones unnecessary."""
    carried = job.saves.carried
    _, tier = key
    whole_s = speeds.write_s(job, tier) or 0.0
    shards = carried[key].write.shards.values()
    cost_s = max((speeds.shard_rest_s(shard, whole_s) for shard in shards), default=0.0)
    worth_s = sum(carried[included].worth_s for included in (key, *older))
    return Tradeoff(cost_s, max(worth_s, ALWAYS_PAYS_S))


# ---- circumstances that raise the worth of steps --------------------------------------------------------------


def note_forgone(job: JobState) -> None:
    """Record that the round gives up its unsaved steps, because keeping them costs too much."""
    fallback_step = safety.usable_step(job)
    if not _has_forgone(job, fallback_step):
        job.speeds.forgone = ForgoneWork(job.completed, fallback_step, job.round.index)


def _has_forgone(job: JobState, fallback_step: int) -> bool:
    """Whether an earlier round gave up its unsaved steps and fell back to the same step."""
    forgone = job.speeds.forgone
    is_same_step = forgone.function == job.completed and forgone.fallback_step == fallback_step
    # The current round's own decision must not make it reverse that decision.
    return is_same_step and forgone.round < job.round.index


def is_leaving_nodes(job: JobState) -> bool:
    """Whether the job is stopping, or continues without one of the nodes that would write a shard."""
    return bool(_excluded_nodes(job)) or _is_stopping_or_draining(job)


def must_finish_writes(job: JobState, tiers: Collection[Tier]) -> bool:
    """Whether the writes to `tiers` must end with the failed round, instead of continuing during the next one."""
    if _is_stopping_or_draining(job):
        return True
    excluded = _excluded_nodes(job)
    if not excluded:
        return False
    # The agent of an excluded node stays, so its writers can serve a spare node while they write to `save`.
    return Tier.DURABLE not in tiers or _count_remaining_slots(job, without=excluded) < job.round.size


def _excluded_nodes(job: JobState) -> set[str]:
    """Return the nodes of this round that a failed health check excludes from the next one."""
    if job.settings.granularity != "node":
        return set()
    return {record.node for record in job.round.assignments.values() if record.defect}


def _is_stopping_or_draining(job: JobState) -> bool:
    return job.stop.request is not None or bool(job.daemons.drained or job.evictions)


def _count_remaining_slots(job: JobState, *, without: Collection[str]) -> int:
    """Return how many slots can have a rank in the next round. without: nodes that do not count."""
    settings = job.settings
    broken_nodes = set(without)
    if settings.granularity == "node" and not settings.respawn:
        broken_nodes |= job.roster.broken_nodes()
    count = 0
    for record in job.roster.slots():
        if record.is_excluded or record.node in broken_nodes:
            continue
        if record.standing in ALIVE or (settings.respawn and record.standing is not SlotStatus.LOST):
            count += 1
    return count
