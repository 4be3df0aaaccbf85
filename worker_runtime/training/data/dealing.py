"""Deals the rest of an epoch out to another number of ranks, or in batches of another size.

torch's DistributedSampler and accelerate's BatchSamplerShard divide one *global order* that does not depend on the
world size, and at a step boundary the ranks have together used a prefix of it. So the length of that prefix is all
that a new world needs, however often the size changes. The rest is padded or cut as the sampler does at an epoch's end.
"""

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DistributedSampler, IterableDataset, RandomSampler, SequentialSampler

from ....checkpoint_io.random_state import Streams, generator_like, set_state
from .fingerprints import fingerprint


class Division(NamedTuple):
    """How a loader divides the global order.

    samples: the length of the global order.
    batch_size: None if the sampler's items are not grouped, for example because they are batches.
    is_sharded: whether a sampler divides the order between `replicas` ranks. If not, each rank reads all of it.
    by_batch: the ranks take turns with whole batches instead of single samples.
    pads: samples are repeated so that all ranks get equally many. Otherwise the surplus is dropped.
    drops: an incomplete last batch is dropped.
    """

    samples: int
    batch_size: int | None = None
    is_sharded: bool = False
    replicas: int = 1
    rank: int = 0
    by_batch: bool = False
    pads: bool = True
    drops: bool = False

    @property
    def stride(self) -> int:
        """The number of samples that all ranks together use with one batch each."""
        return self.replicas * (self.batch_size or 1)

    def share(self, used: int) -> int:
        """Return the number of samples for each rank after the first `used` of the order."""
        return (max(self.samples - used, 0) + self.pads * (self.replicas - 1)) // self.replicas

    def batches(self, used: int) -> int:
        size = self.batch_size or 1
        return (self.share(used) + (not self.drops) * (size - 1)) // size

    def deal(self, order: Sequence[Any], used: int) -> Iterable[Any]:
        """Return this rank's batches of indices after the first `used` samples of `order`."""
        own = [order[(used + self.rank + n * self.replicas) % len(order)] for n in range(self.share(used))]
        return own if self.batch_size is None else BatchSampler(own, self.batch_size, self.drops)

    def explains(self, order: Sequence[Any], head: Sequence[int]) -> bool:
        """Whether this division of `order` begins with the batches that have the hashes `head`."""
        size = self.batch_size or 1
        for number, expected in enumerate(head[: len(order) // self.stride]):
            block = order[number * self.stride : (number + 1) * self.stride]
            own = block[self.rank * size :][:size] if self.by_batch else block[self.rank :: self.replicas]
            if fingerprint(own if self.batch_size else own[0]) != expected:
                return False
        return len(order) == self.samples


def length_of(value: Any) -> int | None:
    try:
        return len(value)
    except (TypeError, NotImplementedError):
        return None


def division_of(loader: object) -> Division | None:
    """Return how a DataLoader divides its samples, or None if that is not known."""
    shard, batcher, sampler = _layers(loader)
    samples = length_of(sampler)
    if samples is None or isinstance(getattr(loader, "dataset", None), IterableDataset):
        return None
    size = None
    drops = False
    if batcher is not None:
        size = batcher.batch_size
        drops = bool(batcher.drop_last)
    if shard is not None:
        if shard.split_batches:
            if size is None:
                return None
            size //= shard.num_processes
        return Division(
            samples,
            size,
            is_sharded=True,
            replicas=shard.num_processes,
            rank=shard.process_index,
            by_batch=True,
            pads=not shard.drop_last,
            drops=drops,
        )
    if issubclass(sampler.__class__, DistributedSampler):
        whole = length_of(getattr(sampler, "dataset", None))
        replicas = getattr(sampler, "num_replicas", 1)
        if whole is None or abs(samples * replicas - whole) >= replicas:
            return None  # a subclass that repeats or groups the samples
        pads = not getattr(sampler, "drop_last", False)
        return Division(whole, size, is_sharded=True, replicas=replicas, rank=sampler.rank, pads=pads, drops=drops)
    return Division(samples, size, drops=drops)


def order_rule(loader: object) -> tuple[Any, ...]:
    """Describe the order of torch's usual samplers, because scripts and Lightning use another one on a single rank."""
    sampler = _layers(loader)[2]
    if _iterates_like(sampler, DistributedSampler) or sampler.__class__.__name__ == "StatefulDistributedSampler":
        return "distributed", bool(sampler.shuffle), int(sampler.seed + sampler.epoch)
    if _iterates_like(sampler, SequentialSampler):
        return "distributed", False, 0
    if sampler.__class__ is RandomSampler:
        return "random", len(sampler.data_source), sampler.replacement
    return ("sampler",)


def global_order(loader: object, rule: tuple[Any, ...], samples: int, streams: Streams) -> list[Any]:
    """Return an epoch's global order. The generators must be in `streams`, their states at its first batch."""
    if rule[0] == "distributed":
        indices: Any = range(samples)
        return list(DistributedSampler[int](indices, 1, 0, shuffle=rule[1], seed=rule[2]))
    if rule[0] == "random":
        generator = None
        if state := streams.get("RandomSampler.generator"):
            set_state(generator := generator_like(state), state)
        return list(RandomSampler(range(rule[1]), rule[2], samples, generator))
    sampler = _layers(loader)[2]
    with ExitStack() as undo:
        alone = {"num_replicas": 1, "rank": 0, "num_samples": samples, "total_size": samples}
        for name in alone if issubclass(sampler.__class__, DistributedSampler) else ():
            undo.callback(setattr, sampler, name, getattr(sampler, name, None))
            setattr(sampler, name, alone[name])
        return list(sampler)


def _layers(loader: object) -> tuple[Any, Any, Any]:
    """Return accelerate's BatchSamplerShard or None, a plain BatchSampler or None, and the sampler inside them."""
    shard = batcher = None
    sampler: Any = getattr(loader, "batch_sampler", None)
    if sampler is None:
        sampler = getattr(loader, "sampler", None)
    if sampler.__class__.__name__ == "BatchSamplerShard" and hasattr(sampler, "batch_sampler"):  # not ms-swift's
        shard = sampler
        sampler = sampler.batch_sampler
    kind = sampler.__class__
    if _iterates_like(sampler, BatchSampler) or (issubclass(kind, BatchSampler) and "torchdata" in kind.__module__):
        batcher = sampler
        sampler = sampler.sampler
    return shard, batcher, sampler


def _iterates_like(sampler: object, kind: Any) -> bool:
    return getattr(type(sampler), "__iter__", None) is kind.__iter__
