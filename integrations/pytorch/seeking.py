"""Starts an epoch of a torch DataLoader at any batch, without loading the batches before it.

Skipping the sampler's indices is not enough, because workers draw random numbers, for example for augmentation. So each
worker sends the state of its generators with every batch, and a new worker starts from the state that came with its
predecessor's last used batch.

Batch `n` always goes to worker `n % num_workers`. To keep that, only whole cycles are skipped, and the few remaining
batches are loaded and discarded. Everything is done on a copy of the loader, which shares its dataset and sampler.
"""

import copy
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from .random_state import RandomSnapshot, get_random, set_random, state_bytes, state_tensor


class _SkippingSampler:
    """A sampler whose first epoch lacks its first `count` items."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._sampler, self._count = sampler, count

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        return self._items(iter(self._sampler))

    def _items(self, items: Iterator[Any]) -> Iterator[Any]:
        # A generator, because a loader with workers creates two iterators and uses only the second.
        count, self._count = self._count, 0
        yield from islice(items, count, None)


class _WorkerRandom:
    """The `worker_init_fn` and `collate_fn` of a loader whose workers restore and report their generators."""

    def __init__(self, loader: Any, states: Mapping[int, RandomSnapshot], discarded: int) -> None:
        self._initialize: Callable[[int], object] | None = loader.worker_init_fn
        self._collate: Callable[[Any], Any] = loader.collate_fn
        self._states, self._discarded = dict(states), discarded

    def initialize(self, worker: int) -> None:
        if self._initialize is not None:
            self._initialize(worker)
        if worker >= self._discarded:  # the other workers first load a batch that is discarded
            self._restore(worker)

    def collate(self, samples: Any) -> tuple[Any, int, bytes]:
        batch, worker = self._collate(samples), get_worker_info()
        assert worker is not None
        self._restore(worker.id)
        # Pickled here, so that the rank unpickles a state only when it saves.
        return batch, worker.id, pickle.dumps(get_random())

    def _restore(self, worker: int) -> None:
        if worker in self._states:
            set_random(self._states.pop(worker))


def is_plain_loader(loader: object) -> bool:
    return isinstance(loader, DataLoader) and vars(DataLoader)["__iter__"] is getattr(type(loader), "__iter__", None)  # pyright: ignore[reportUnknownArgumentType]


class SeekingLoader:
    """Iterates over a DataLoader from a given batch on.

    Attributes:
        workers: The pickled generators of each worker, after the last batch that was taken from it.
        seeding: The state of the generator from which persistent workers got their seeds.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._persistent: Any = None
        """The copy of the loader that owns the persistent workers."""
        self.workers: dict[int, bytes] = {}
        self.seeding = b""

    def open(self, start: int, *, is_first_epoch: bool) -> tuple[Iterator[Any], int]:
        """Begin an epoch. Return its iterator, and how many batches to discard from that to reach batch `start`."""
        loader = self._loader
        count: int = loader.num_workers
        if isinstance(loader.dataset, IterableDataset):
            skipped, reports = 0, False
        else:  # without workers, loading one batch makes the sampler draw its seed now
            skipped, reports = start - (start % count if count else min(start, 1)), count > 0
        if not start and not loader.persistent_workers:
            self.workers = {}
        source = self._persistent
        if source is None:
            source = self._copy(skipped, start - skipped, reports=reports)
        if loader.persistent_workers and self._persistent is None:
            self._persistent = source
            if is_first_epoch:
                self.seeding = state_bytes((loader.generator or torch.default_generator).get_state())
            elif self.seeding:  # an undisturbed run draws no seed in this epoch
                source.generator = torch.Generator().set_state(state_tensor(self.seeding))
        batches: Iterator[Any] = iter(source)
        return self._unpacked(batches) if reports else batches, start - skipped

    def _copy(self, skipped: int, discarded: int, *, reports: bool) -> Any:
        loader = self._loader
        source = copy.copy(loader)
        changes: dict[str, object] = {"_iterator": None}
        if skipped:
            name = "sampler" if loader.batch_sampler is None else "batch_sampler"
            changes[name] = _SkippingSampler(getattr(loader, name), skipped)
        if reports:
            states = {worker: pickle.loads(state) for worker, state in self.workers.items()}
            random = _WorkerRandom(loader, states, discarded)
            changes |= {"worker_init_fn": random.initialize, "collate_fn": random.collate}
        source.__dict__.update(changes)  # DataLoader refuses to set its sampler
        return source

    def _unpacked(self, batches: Iterable[Any]) -> Iterator[Any]:
        for batch, worker, state in batches:
            self.workers[worker] = state
            yield batch
