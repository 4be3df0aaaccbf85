"""Assigns ranks to slots for the next round, as a pure function of the available slots.

Rules, in order:
1. Ranks are always 0..n-1, and n is the largest world size that the settings allow.
2. A survivor keeps its rank. If that rank no longer exists, the survivor fills a hole, highest ranks first.
3. Hot spares fill the other holes: first from the same node, then from the same group of nodes, then in the initial
   order. On the same node, the same local index is preferred, so that the node's ranks keep their pattern.
4. The remaining slots are hot spares.
"""

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Generic, Protocol, TypeVar


class Candidate(Hashable, Protocol):
    """A slot that can get a rank. The first round assigns ranks by `order`, and within an agent by `index`."""

    node: str
    group: str
    index: int
    order: tuple[int, str]


SlotT = TypeVar("SlotT", bound=Candidate)


class CannotPlace(Exception):
    """Too few slots can get a rank. The message gives the numbers and the settings involved."""

    missing = 1
    """How many more processes the smallest allowed world size needs."""


def world_size(available: int, target: int | None, minimum: int, multiple: int, divides: int | None = None) -> int:
    """Return the largest allowed world size for `available` processes. It is a divisor of `divides`, if that is given.

    Raises:
        CannotPlace: If there are too few for the smallest allowed world size.
    """
    most = available if target is None else min(available, target)
    least = -(-max(minimum, 1) // multiple) * multiple
    for size in reversed(range(least, most + 1, multiple)):
        if not divides or divides % size == 0:
            return size
    left = f"{available} healthy rank{'s are' if available != 1 else ' is'} left"
    limits = f"min_world_size={minimum}, world_size_multiple_of={multiple}"
    if divides and least <= most:
        sizes = f"no world size from {least} to {most} is allowed"
        raise CannotPlace(f"{left}, but {sizes} ({limits}, world_size_divisor_of={divides})")
    error = CannotPlace(f"{left}, at least {least} needed ({limits})")
    error.missing = max(least - available, 1)
    raise error


def place(candidates: Sequence[SlotT], previous: Mapping[int, SlotT], size: int) -> dict[int, SlotT]:
    """Assign ranks 0..size-1 to candidates, and return the slot of each rank, in rank order.

    previous: the last round's assignment in rank order, including dead slots.
    """
    alive = set(candidates)
    holes = [rank for rank, slot in previous.items() if slot not in alive and rank < size]
    holes += range(len(previous), size)
    seats = dict(previous)
    beyond = [seats.pop(rank) for rank in reversed(range(size, len(previous)))]
    if not holes:
        return seats
    movers = [slot for slot in beyond if slot in alive][: len(holes)]
    idle = alive.difference(previous.values()) if len(movers) < len(holes) else ()
    reserves = sorted(idle, key=lambda slot: (slot.order, slot.index))
    if not previous:
        return dict(zip(holes, reserves, strict=False))
    pool = _Pool(movers, reserves, len(holes) - len(movers))
    keys = {rank: _nearness(previous.get(rank)) for rank in holes}
    filled: dict[int, SlotT] = {}
    for near in range(len(_nearness(None))):
        for rank in holes:
            if rank not in filled and (slot := pool.take(keys[rank][near])) is not None:
                filled[rank] = slot
    seats.update((rank, filled[rank]) for rank in holes)
    return seats


def _nearness(place: Candidate | None) -> tuple[Hashable, ...]:
    """Return the keys that a slot may share with others, nearest first: its position, node, group, and a wildcard."""
    if place is None:
        return (None, None, None, "anywhere")
    group = ("group", place.group) if place.group else None
    return (("place", place.node, place.index), ("node", place.node), group, "anywhere")


class _Pool(Generic[SlotT]):
    """Slots that can get a rank, indexed by the keys of `_nearness`, for lookup in constant time.

    At most `reserve_limit` hot spares are handed out, so that every survivor that must move still gets a rank.
    """

    def __init__(self, movers: Sequence[SlotT], reserves: Sequence[SlotT], reserve_limit: int) -> None:
        self._by_key: dict[Hashable, list[SlotT]] = defaultdict(list)
        self._reserves = set(reserves)
        self._left = reserve_limit
        self._taken: set[SlotT] = set()
        for candidate in reversed([*movers, *reserves]):
            for key in _nearness(candidate):
                self._by_key[key].append(candidate)

    def take(self, key: Hashable) -> SlotT | None:
        """Remove and return the first available slot that has the `_nearness` key `key`."""
        stack = self._by_key[key] if key is not None else []
        while stack:
            slot = stack.pop()
            if slot not in self._taken and (self._left > 0 or slot not in self._reserves):
                self._taken.add(slot)
                self._left -= slot in self._reserves
                return slot
        return None
