"""Assigns ranks to slots for the next round, as a pure function of the available slots.

Rules, in order:
1. Ranks are always 0..n-1, and n is the largest world size that the settings allow.
2. A survivor keeps its rank. If that rank no longer exists, the survivor fills a hole, highest ranks first. Those
   that move keep their order, so that a GPU's data-parallel peers still have the same local index and network rail.
3. Hot spares fill the other holes: first from the same node, then from the same group of nodes, then in the initial
   order. On the same node, the same local index is preferred, so that the node's ranks keep their pattern.
4. The remaining slots are hot spares.
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Protocol


class Candidate(Hashable, Protocol):
    """A slot that can get a rank. The first round assigns ranks by `order`, and within an agent by `index`."""

    node: str
    group: str
    index: int
    order: tuple[int, str]


class CannotPlace(Exception):
    """Too few slots can get a rank. The message gives the numbers and the settings involved."""

    missing = 1
    """How many more processes the smallest allowed world size needs."""


def world_size(available: int, target: int | None, minimum: int, multiple: int, divides: int | None = None) -> int:
    """Return the largest allowed world size for `available` processes. It is a divisor of `divides`, if that is given.

    Raises:
        CannotPlace: If there are too few for the smallest allowed world size.
    """
    most = available
    if target is not None:
        most = min(available, target)
    least = math.ceil(max(minimum, 1) / multiple) * multiple
    for size in reversed(range(least, most + 1, multiple)):
        if not divides or divides % size == 0:
            return size
    left = f"{available} healthy ranks are left"
    if available == 1:
        left = "1 healthy rank is left"
    limits = f"min_world_size={minimum}, world_size_multiple_of={multiple}"
    if divides and least <= most:
        sizes = f"no world size from {least} to {most} is allowed"
        raise CannotPlace(f"{left}, but {sizes} ({limits}, world_size_divisor_of={divides})")
    error = CannotPlace(f"{left}, at least {least} needed ({limits})")
    error.missing = max(least - available, 1)
    raise error


def place[SlotT: Candidate](candidates: Sequence[SlotT], previous: Mapping[int, SlotT], size: int) -> dict[int, SlotT]:
    """Assign ranks 0..size-1 to candidates, and return the slot of each rank, in rank order.

    previous: the last round's assignment in rank order, including dead slots.
    """
    alive = set(candidates)
    holes = [rank for rank, slot in previous.items() if slot not in alive and rank < size]
    holes += range(len(previous), size)
    assignments = dict(previous)
    movers: list[SlotT] = []
    for rank in reversed(range(size, len(previous))):  # these ranks no longer exist
        slot = assignments.pop(rank)
        if slot in alive and len(movers) < len(holes):
            movers.append(slot)
    movers.reverse()
    if not holes:
        return assignments

    spares: list[SlotT] = []
    if len(movers) < len(holes):
        spares = sorted(alive.difference(previous.values()), key=lambda slot: (slot.order, slot.index))
    if not previous:
        return dict(zip(holes, spares, strict=False))
    pool = _Pool(movers, spares, spare_limit=len(holes) - len(movers))
    filled = _fill_nearest_first(holes, previous, pool)
    for rank in holes:
        assignments[rank] = filled[rank]
    return assignments


def _fill_nearest_first[SlotT: Candidate](
    holes: list[int], previous: Mapping[int, SlotT], pool: "_Pool[SlotT]"
) -> dict[int, SlotT]:
    """Return a slot for each hole. All holes get their chance at a near slot before any takes a more distant one."""
    keys = {rank: _nearness(previous.get(rank)) for rank in holes}
    filled: dict[int, SlotT] = {}
    for distance in range(len(_NO_PLACE)):
        for rank in holes:
            if rank in filled:
                continue
            slot = pool.take(keys[rank][distance])
            if slot is not None:
                filled[rank] = slot
    return filled


_NO_PLACE = (None, None, None, "anywhere")
"""The `_nearness` of a rank that is new."""


def _nearness(place: Candidate | None) -> tuple[Hashable, ...]:
    """Return the keys that a slot may share with others, nearest first: its position, node, group, and a wildcard."""
    if place is None:
        return _NO_PLACE
    group = ("group", place.group) if place.group else None
    return (("place", place.node, place.index), ("node", place.node), group, "anywhere")


class _Pool[SlotT: Candidate]:
    """Slots that can get a rank, indexed by the keys of `_nearness`, for lookup in constant time.

    At most `spare_limit` hot spares are handed out, so that every survivor that must move still gets a rank.
    """

    def __init__(self, movers: Sequence[SlotT], spares: Sequence[SlotT], spare_limit: int) -> None:
        self._by_key: dict[Hashable, list[SlotT]] = defaultdict(list)
        self._spares = set(spares)
        self._spares_left = spare_limit
        self._taken: set[SlotT] = set()
        # `take` pops from the end, so survivors come before hot spares, each in the given order.
        for candidate in reversed([*movers, *spares]):
            for key in _nearness(candidate):
                self._by_key[key].append(candidate)

    def take(self, key: Hashable) -> SlotT | None:
        """Remove and return the first available slot that has the `_nearness` key `key`."""
        if key is None:
            return None
        stack = self._by_key[key]
        while stack:
            slot = stack.pop()
            # A slot is listed under several keys, and is removed from the other lists only here.
            if slot in self._taken:
                continue
            if slot in self._spares:
                if self._spares_left <= 0:
                    continue
                self._spares_left -= 1
            self._taken.add(slot)
            return slot
        return None
