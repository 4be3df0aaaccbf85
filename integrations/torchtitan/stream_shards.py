"""Continues the data streams of torchtitan's data-parallel ranks on another number of ranks.

Each rank reads its own *shard* of the dataset, which cannot be divided again once it is partly used. So a training
keeps the shards with which it began. In a smaller world, a rank reads several of them in turn. In a larger one, several
ranks read the same shard, and each keeps every n-th batch. No sample is skipped or repeated. If one number of ranks
does not divide the other, some shards advance faster than others.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from ...worker_runtime.training.data.loader import FrameworkLoader
from ...worker_runtime.training.data.resizing import WorldSizeMismatch, log_once

FORMAT = "shards-1"


class SavedShards(NamedTuple):
    """What one of `replicas` data-parallel ranks has saved about its part of the `total` shards."""

    total: int
    replicas: int
    turn: int
    positions: dict[int, Any]


class StreamShards:
    """The shards that one rank reads.

    Attributes:
        loaders: The loader of each of them, by its number.
    """

    def __init__(self, loader: Any) -> None:
        self.replicas: int = getattr(loader, "dp_world_size", 0)
        self._rank: int = getattr(loader, "dp_rank", 0)
        self._total = self.replicas
        self._turn = 0
        self.loaders = {self._rank: loader}
        self._wrapped = {self._rank: FrameworkLoader[Any](loader)}

    def __iter__(self) -> Iterator[Any]:
        total = self._total or 1
        readers = len(range(self._rank % total, self.replicas or 1, total))
        place = self._rank // total
        shards = [iter(each) for each in self._wrapped.values()]
        while len(batches := list(islice(shards[self._turn], readers))) == readers:
            self._turn = (self._turn + 1) % len(shards)
            yield batches[place]

    def state_dict(self) -> dict[str, Any]:
        positions = {number: each.state_dict() for number, each in self._wrapped.items()}
        if self._total == self.replicas:
            return positions[self._rank]
        return {"position": ({"format": FORMAT, "shards": (self._total, self.replicas, self._turn, positions)},)}

    def resume(
        self, restored: Mapping[str, Any], saved_size: int, read: Callable[[int], Any], build: Callable[[int, int], Any]
    ) -> int:
        """Continue from a result of `state_dict`, and return the number of data-parallel ranks that saved it, or 0.

        read: returns the state that a given rank of the `saved_size` ranks has saved.
        build: creates the loader for a shard, given its number and the number of shards.
        """
        saved = _parsed(restored) if self.replicas else None
        if saved is None:
            self._wrapped[self._rank].load_state_dict(restored)
            return 0
        self._total = saved.total
        if saved.total != self.replicas:
            numbers = range(self._rank % saved.total, saved.total, self.replicas)
            self.loaders = {number: build(number, saved.total) for number in numbers}
            self._wrapped = {number: FrameworkLoader[Any](each) for number, each in self.loaders.items()}
            log_once(f"{self.replicas} data-parallel ranks continue the {saved.total} shards of the data")
        self._turn = saved.turn if saved.positions.keys() == self.loaders.keys() else 0
        for number, loader in self._wrapped.items():
            loader.load_state_dict(saved.positions.get(number) or _position_of(number, saved, saved_size, read))
        return saved.replicas


def _parsed(state: Mapping[str, Any]) -> SavedShards | None:
    """Return None for the position of a loader that does not record its shard as torchtitan's does."""
    (saved,) = state["position"]
    if saved["format"] == FORMAT:
        return SavedShards(*saved["shards"])
    own = saved.get("own_state")
    for key in own if own.__class__ is dict and "world_size" in own else ():
        if str(key).startswith("dp_rank_"):
            return SavedShards(own["world_size"], own["world_size"], 0, {int(key.removeprefix("dp_rank_")): state})
    return None


def _position_of(number: int, saved: SavedShards, saved_size: int, read: Callable[[int], Any]) -> Any:
    """Find a shard's position. The distance between data-parallel ranks divides the size of a model replica."""
    replica = saved_size // saved.replicas
    for distance in (each for each in range(replica, 0, -1) if replica % each == 0):
        found = _parsed(read(number % saved.replicas * distance))
        if found is not None and number in found.positions:
            return found.positions[number]
    raise WorldSizeMismatch(f"no rank has saved the position of data shard {number}: resume on {saved_size} ranks")
