"""Decides which slots the next round does without, and so whether hot spares can take over from a slot.

No other module counts hot spares. A policy that wants a move asks `can_replace`, which runs the very choice that
planning will make. So a move that is announced also happens, and none goes to a worse node (`state/doubts.py`).
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from ...state.doubts import Effect, Reason
from ...state.job_state import JobState
from ...state.nodes import Place
from ...state.roster import LEAVING, SlotRecord, SlotStatus, has_process
from .segments import count_usable

_Group = Sequence[SlotRecord]
"""Slots that a round does without either all together or not at all."""

_DYING = LEAVING | {SlotStatus.CONDEMNED}


# ---- the hot spares -------------------------------------------------------------------------------------------


def hot_spares(job: JobState, *, coming: bool = False) -> list[SlotRecord]:
    """Return the slots beyond the current round's that can get a rank. This scans all slots.

    coming: include those whose process has yet to reach the restart barrier.
    """
    settings = job.settings
    slots = job.roster.expected(job.completed, settings.granularity, respawn=settings.respawn)
    # A rank's new process has no rank yet, but its slot is needed for its own.
    idle = [record for record in slots if record.rank is None and record not in job.round.rank_of]
    if not coming:
        idle = [record for record in idle if record.waits_for(job.completed)]
    if not idle:
        return []
    # A defective slot still has its process for a while, so `slots` may not show its exclusion yet.
    remaining = set(job.roster.remaining(settings.granularity))
    return [record for record in idle if record in remaining and not record.agent.evicted]


def count(job: JobState) -> int:
    """Return the number of hot spares for the log, the status and the metrics. One that would fail does not count."""
    spares = set(hot_spares(job))
    return len(spares.difference(*_groups(job, down_to=Reason.UNWRITABLE)))


def count_on(job: JobState, node: str) -> int:
    return sum(record.node == node for record in hot_spares(job, coming=True))


def spare_nodes(job: JobState) -> list[str]:
    """Return the nodes that have or will have a hot spare."""
    return list(dict.fromkeys(record.node for record in hot_spares(job, coming=True)))


# ---- whether they can take over -------------------------------------------------------------------------------


def can_replace(
    job: JobState,
    slots: Collection[SlotRecord],
    reason: Reason,
    *,
    coming: bool = False,
    also: Iterable[SlotRecord] = (),
    size: int | None = None,
) -> bool:
    """Whether the next round would keep its size without all of `slots`, if they were doubted for `reason`.

    coming: as in `hot_spares`.
    also: excluded slots that the caller would readmit.
    size: the world size to keep, if there has been no round yet.
    """
    size = size or job.round.size
    pool = [*_pool(job, coming=coming), *also]
    kept = _without(job, pool, size, [*_groups(job, down_to=reason), list(slots)])
    return set(slots).isdisjoint(kept) and count_usable(kept, job.settings.segment_size) >= size


def replaceable(job: JobState, slots: Collection[SlotRecord]) -> list[SlotRecord]:
    """Return those of `slots`, which are worst first, that a preventive move would leave.

    Their ranks still work, so the move is not worth a hot spare on which a round may fail.
    """
    risky = {record for group in _groups(job, down_to=Reason.STOOD_IN) for record in group}
    pool = [record for record in _pool(job, coming=False) if record in job.round.rank_of or record not in risky]
    groups = [*_groups(job, down_to=Reason.LEFT), *map(job.excluded_with, slots)]
    left = set(pool).difference(_without(job, pool, job.round.size, groups))
    return [record for record in slots if record in left]


def _pool(job: JobState, *, coming: bool) -> list[SlotRecord]:
    """Return the slots of the current round that can go on, and the hot spares."""
    remaining = set(job.roster.remaining(job.settings.granularity))
    if job.settings.respawn:
        remaining.update(record for record in job.round.rank_of if record.standing in _DYING and not record.is_excluded)
    staying = [record for record in job.round.assignments.values() if record in remaining]
    # After a failover, all agents are away for a moment.
    spares = [record for record in hot_spares(job, coming=coming) if record.agent.attached or job.awaits_reconnection]
    return staying + [record for record in spares if not _is_stuck(job, record)]


def _is_stuck(job: JobState, record: SlotRecord) -> bool:
    """Whether the slot's process of an earlier round has yet to end, as when it is blocked in the driver."""
    return job.roster.ending.get(record) == record.state.generation and has_process(record)


# ---- the choice of the next round -----------------------------------------------------------------------------


def prefer_healthy(job: JobState, ready: list[SlotRecord], size: int) -> list[SlotRecord]:
    """Return `ready` without as many doubted slots as `size` ranks allow, worst first."""
    return _without(job, ready, size, list(_groups(job, down_to=Reason.LEFT)))


def expects_better_slots(job: JobState, ready: list[SlotRecord], size: int) -> bool:
    """Whether `size` ranks would need a doubted slot, only because other processes are still starting.

    The process of a hot spare is ready at once, so a node that was left for its dead port would win every race.
    """
    settings = job.settings
    reasons = [reason for reason in job.nodes.reasons() if reason.effect in (Effect.GIVES_WAY, Effect.LAST_SPARE)]
    if not reasons:
        return False
    usable_now = set(ready)
    usable_soon = set(job.roster.expected(job.completed, settings.granularity, respawn=settings.respawn))
    for reason in reasons:
        for group in _groups_of(job, reason):
            usable_now.difference_update(group)
            usable_soon.difference_update(group)
        count_now = count_usable(usable_now, settings.segment_size)
        if count_now < min(size, count_usable(usable_soon, settings.segment_size)):
            return True
    return False


def _groups(job: JobState, *, down_to: Reason) -> Iterator[_Group]:
    """Yield the groups of slots with a doubt that is at least as bad as `down_to`, worst first."""
    for reason in job.nodes.reasons():
        if reason.mildness <= down_to.mildness and reason.effect in (Effect.GIVES_WAY, Effect.LAST_SPARE):
            yield from _groups_of(job, reason)


def _groups_of(job: JobState, reason: Reason) -> Iterator[_Group]:
    doubts = job.nodes.of(reason)
    places = [_slots_at(job, place) for place in sorted(doubts, key=lambda place: doubts[place].order)]
    # The hot spares come first, so that no rank moves to a node that is just as bad.
    if reason is Reason.PORT_DOWN:  # all ranks of a node share its ports
        idle = [node for node in job.nodes.nodes_with(reason) if node not in job.round.ranks_on]
        yield from map(job.roster.slots_on, idle)
    for slots in places:
        spares = [record for record in slots if _is_spare(job, record)]
        yield spares
        yield from map(job.excluded_with, spares)
    is_held = reason is Reason.FAILING_GPU and job.settings.preventive_moves == "off"
    if reason.effect is Effect.GIVES_WAY and not is_held:
        yield from places


def _slots_at(job: JobState, place: Place) -> list[SlotRecord]:
    return job.roster.slots_on(place) if isinstance(place, str) else job.excluded_with(place)


def _is_spare(job: JobState, slot: SlotRecord) -> bool:
    return not any(other in job.round.rank_of for other in job.excluded_with(slot))


def _without(job: JobState, slots: list[SlotRecord], size: int, worst_first: list[_Group]) -> list[SlotRecord]:
    """Return `slots` without each whole group that `size` ranks can spare."""
    if not worst_first:
        return slots
    kept = set(slots)
    # Counting segments scans all slots. What a domain could not spare once, it cannot spare later.
    refused: set[tuple[str, ...]] = set()
    for each in worst_first:
        group = kept.intersection(each)
        domains = tuple(sorted(slot.agent.domain for slot in group))
        if not group or len(kept) - len(group) < size or domains in refused:
            continue
        kept -= group
        if count_usable(kept, job.settings.segment_size) < size:
            kept |= group
            refused.add(domains)
    return [slot for slot in slots if slot in kept]
