"""Who runs next, as which rank. A pure function of what is left.

Rules, in order:
1. Ranks are always 0..n-1, and n is the largest world that the settings allow.
2. A survivor keeps its rank. If the world shrank below it, it moves into a hole, highest ranks first.
3. Other holes are filled from reserves: same node first, then same group of nodes, then by the initial order; among
   equals the same local index first, so that a node's ranks keep their pattern.
4. Whoever is left over is a warm reserve.
"""

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Generic, Protocol, TypeVar


class Candidate(Hashable, Protocol):
    """A slot whose process can run. By `order`, and by `index` within an agent, the first ranks are given out."""

    node: str
    group: str
    index: int
    order: tuple[int, str]


SlotT = TypeVar("SlotT", bound=Candidate)


class CannotPlace(Exception):
    """Too few candidates; the text says how many, of what, and which knob asks for more."""


def world_size(available: int, target: int | None, minimum: int, multiple: int) -> int:
    """The largest allowed world for `available` processes.

    Raises:
        CannotPlace: if not even the smallest allowed world can be had.
    """
    size = available if target is None else min(available, target)
    size -= size % multiple
    if size < max(minimum, 1):
        need = max(minimum, multiple, 1)
        raise CannotPlace(
            f"{available} healthy rank{'s are' if available != 1 else ' is'} left, at least {need} needed "
            f"(min_world_size={minimum}, world_size_multiple_of={multiple})"
        )
    return size


def place(candidates: Sequence[SlotT], previous: Mapping[int, SlotT], size: int) -> dict[int, SlotT]:
    """Seat `size` of the candidates. `previous` is the last round's seating in order, dead slots included.

    Returns rank -> slot for ranks 0..size-1, in this order.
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
    """What a place has in common with others, the nearest first: the place itself, its node, its group, nothing."""
    if place is None:
        return (None, None, None, "anywhere")
    group = ("group", place.group) if place.group else None
    return (("place", place.node, place.index), ("node", place.node), group, "anywhere")


class _Pool(Generic[SlotT]):
    """Candidates found by nearness in constant time.

    At most `reserve_limit` reserves are given out, so that no mover goes short.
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
        """The first one that has `key` in common and is still to be had."""
        stack = self._by_key[key] if key is not None else []
        while stack:
            slot = stack.pop()
            if slot not in self._taken and (self._left > 0 or slot not in self._reserves):
                self._taken.add(slot)
                self._left -= slot in self._reserves
                return slot
        return None
