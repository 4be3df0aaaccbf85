"""Starts an epoch of a torch or torchdata DataLoader with given indices and given states of its workers.

Skipping the sampler's indices is not enough, because workers draw random numbers, for example for augmentation. So each
worker sends the state of its generators with every batch, and a new worker starts from the state that came with its
predecessor's last used batch.

Batch `n` always goes to worker `n % num_workers`. To keep that, only whole cycles are skipped, and the few remaining
batches are loaded and discarded. Everything is done on a copy of the loader, which shares its dataset and sampler.
"""

import copy
import pickle
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, dataloader, get_worker_info

from ....checkpoint_io.host_random import state_bytes, state_tensor
from ....checkpoint_io.random_state import with_arrays, without_arrays
from ....checkpoint_io.state.kinds import Bookkeeping
from ...rank.reuse.data_loaders import FailedRounds
from ...shared.threads import is_main_thread
from ..walk.worker_copies import Outdated, WorkerCopy, take_back
from .loader_parts import LoaderParts

OPTIONAL_INTERNALS = ("_get_iterator", "_initial_iter_for_state_dict", "_shutdown", "_tasks_outstanding")

Indices = Callable[[], Iterator[Any]]
_TorchIterator: Any = vars(dataloader)["_MultiProcessingDataLoaderIter"]


class _GivenSampler:
    """Stands for a loader's sampler, and takes each epoch's indices from `indices`."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler
        self.indices: Indices | None = None
        self.ignores_next = False

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        ignores = self.ignores_next
        self.ignores_next = False
        return self.indices() if self.indices and not ignores else iter(())


class _WorkerRandom:
    """The `worker_init_fn` and `collate_fn` of a loader whose workers restore and report their generators."""

    def __init__(self, loader: Any, states: Mapping[int, bytes], discarded: int, copied: WorkerCopy | None) -> None:
        self._outdated: list[Outdated] = []
        if copied is not None:
            copied.take({"dataset": loader.dataset, "collate_fn": loader.collate_fn})
            self._outdated = copied.inherited
        self._initialize: Callable[[int], object] | None = loader.worker_init_fn
        self._collate: Callable[[Any], Any] = loader.collate_fn
        self._states = dict(states)
        self._discarded = discarded
        self._parts = LoaderParts()
        self._keeps_counters = not hasattr(loader.dataset, "state_dict")

    def initialize(self, worker: int) -> None:
        take_back(self._outdated)
        if self._initialize is not None:
            self._initialize(worker)
        self._parts = LoaderParts(getattr(get_worker_info(), "dataset", None), self._collate, orders=False)
        if worker >= self._discarded:  # the other workers first load a batch that is discarded
            self._restore(worker)

    def collate(self, samples: Any) -> tuple[Any, int, bytes]:
        batch = self._collate(samples)
        worker = get_worker_info()
        assert worker is not None
        self._restore(worker.id)
        # Pickled here, so that the rank unpickles a state only when it saves.
        return batch, worker.id, pickle.dumps((self._parts.streams(), self._parts.counters()))

    def _restore(self, worker: int) -> None:
        if worker in self._states:
            streams, counters = pickle.loads(self._states.pop(worker))
            self._parts.set_streams(streams)
            if counters and self._keeps_counters:
                self._parts.set_counters(counters)


class _LentIterator:
    """Gives a StatefulDataLoader the state of its copy's iterator, but not that iterator's persistent workers.

    The loader would reuse them for its own next pass, with the copy's sampler and `collate_fn`.
    """

    def __init__(self, iterator: Any) -> None:
        self.state_dict = iterator.state_dict

    def _reset(self, loader: Any) -> None:
        loader._iterator = loader._get_iterator()


class ReportingWorkers(Bookkeeping):
    """The state of a loader's own workers. Until persistent ones start, this stands for the loader's iterator.

    Attributes:
        seeding, states, copied: As `seeding`, `workers` and `copied` of `SeekingLoader`.
        skipped: The number of batches whose indices the next pass leaves out.
    """

    def __init__(self, seeding: bytes = b"", states: Mapping[int, Any] | None = None) -> None:
        """Start with new workers, or continue from a result of `record`."""
        self.seeding = seeding
        self.states = pickled_states(states or {})
        self.copied: WorkerCopy | None = None
        self.failed_rounds = FailedRounds.count
        self.skipped = 0

    def record(self) -> tuple[bytes, dict[int, Any]]:
        return self.seeding, plain_states(self.states)

    def _reset(self, loader: Any) -> None:
        """torch calls this to begin a pass."""
        loader._iterator = self.start(loader)

    def _shutdown_workers(self) -> None:
        """Scripts call this on a loader's iterator. No worker has started yet."""

    def start(self, loader: Any) -> Any:
        """Start the workers, and return their iterator."""
        random = _WorkerRandom(loader, self.states, 0, self.copied)
        options: dict[str, Any] = {"worker_init_fn": random.initialize, "collate_fn": random.collate}
        if self.seeding:  # an undisturbed run draws no seed in this pass, and starts the sampler only once
            options["generator"] = generator_at(self.seeding)
            given = _GivenSampler(loader._index_sampler)
            given.indices = partial(iter, loader._index_sampler)
            given.ignores_next = True
            options["_index_sampler"] = given
        else:
            self.seeding = seeding_of(loader)
        loader.check_worker_number_rationality()
        return _ReportingIterator(_WithOptions(loader, options), self)


class _WithOptions:
    """Shows a loader to its new iterator with other attributes. A copy would run the `__del__` of a subclass."""

    def __init__(self, loader: Any, options: Mapping[str, Any]) -> None:
        self._loader = loader
        vars(self).update(options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _ReportingIterator(_TorchIterator):
    """torch's iterator, for workers that send their state with each batch."""

    def __init__(self, loader: Any, reported: ReportingWorkers) -> None:
        self.reported = reported
        self._received = deque[Any]()
        self._newest: dict[int, bytes] = {}
        # A worker whose stream has ended leaves its tasks unanswered.
        self._can_wait = not isinstance(loader.dataset, IterableDataset)
        _TorchIterator.__init__(self, loader)

    def await_prefetched(self) -> None:
        """Report the states in which the next pass will find the workers, if this one has been left early."""
        if not self._can_wait or getattr(self, "_shutdown", True):
            return
        while len(self._received) < getattr(self, "_tasks_outstanding", 0):
            self._received.append(self._receive())
        self.reported.states |= self._newest

    def _next_index(self) -> Any:
        while self.reported.skipped:
            self.reported.skipped -= 1
            _TorchIterator._next_index(self)
        return _TorchIterator._next_index(self)

    def _receive(self) -> Any:
        index, result = _TorchIterator._get_data(self)
        if result.__class__ in (tuple, list):  # not an error or an acknowledgement
            _, worker, state = result
            self._newest[worker] = state
        return index, result

    def _get_data(self) -> Any:
        if self._received:
            return self._received.popleft()
        return self._receive()

    def _next_data(self) -> Any:
        if not is_main_thread():
            self._can_wait = False  # this thread could take the awaited batch
        batch, worker, state = _TorchIterator._next_data(self)
        self.reported.states[worker] = state
        return batch


def seeding_of(loader: Any) -> bytes:
    """Return the state of the generator from which the loader's next workers get their seeds."""
    return state_bytes((loader.generator or torch.default_generator).get_state())


def generator_at(seeding: bytes) -> torch.Generator:
    return torch.Generator().set_state(state_tensor(seeding))


def pickled_states(states: Mapping[int, Any]) -> dict[int, bytes]:
    """Return the states of workers in the form in which they report and receive them."""
    return {worker: pickle.dumps(with_arrays(state)) for worker, state in states.items()}


def plain_states(states: Mapping[int, bytes]) -> dict[int, Any]:
    """Return the reported states of workers as plain data, for a checkpoint."""
    return {worker: _as_plain_data(state) for worker, state in sorted(states.items())}


@lru_cache(maxsize=256)  # the state is collected in every step, but changes only in a pass
def _as_plain_data(state: bytes) -> Any:
    return without_arrays(pickle.loads(state))


@contextmanager
def replacing(loader: object, options: dict[str, Any]) -> Generator[None]:
    """Run a block in which some attributes of a loader have other values."""
    attributes = vars(loader)
    originals = {name: attributes[name] for name in options}
    try:
        attributes.update(options)
        yield
    finally:
        attributes.update(originals)


def runs_torch_workers(loader: Any) -> bool:
    """Whether a DataLoader has workers that torch's own iterator runs."""
    return loader.__class__._get_iterator is vars(DataLoader)["_get_iterator"] and loader.num_workers > 0


def can_report(loader: Any) -> bool:
    return runs_torch_workers(loader) and loader.persistent_workers


def workers_of(loader: Any) -> ReportingWorkers | None:
    if isinstance(loader._iterator, ReportingWorkers):
        return loader._iterator
    return getattr(loader._iterator, "reported", None)


def is_seeking_copy(loader: object) -> bool:
    return "is_seeking_copy" in vars(loader)


def iterates_like_dataloader(loader: object) -> bool:
    return vars(DataLoader)["__iter__"] is getattr(type(loader), "__iter__", None)


def is_torchdata_loader(loader: object, method: str = "__iter__") -> bool:
    """Whether `loader` is a StatefulDataLoader that does not override `method`."""
    return getattr(getattr(type(loader), method, None), "__qualname__", "") == f"StatefulDataLoader.{method}"


class SeekingLoader:
    """Creates the iterators of a DataLoader.

    Attributes:
        workers: The pickled generators and counters of each worker, after the last batch that was taken from it.
        seeding: The state of the generator from which persistent workers got their seeds.
        copied: The dataset and the collator as the workers have them.
    """

    def __init__(self, loader: Any, copied: WorkerCopy | None = None) -> None:
        self._loader = loader
        self.copied = copied or WorkerCopy()
        self._persistent: Any = None
        """The copy of the loader that owns the persistent workers."""
        self._given = _GivenSampler(())
        self._lent: _LentIterator | None = None
        self.workers: dict[int, bytes] = {}
        self.seeding = b""

    @property
    def sampler(self) -> Any:
        return getattr(self._loader, self._sampler_name())

    def close(self) -> None:
        self._persistent = None
        self._lent = None

    def lend_iterator(self) -> None:
        """Make a StatefulDataLoader's `state_dict` describe the epoch of the latest `open`."""
        if self._lent is not None:
            self._loader._iterator = self._lent

    def own_state(self) -> Any:
        """Return the loader's state dict for the latest `open`, even after a pass over the loader itself."""
        loader = self._loader
        if self._lent is None or loader.next_iter_state is not None:
            return loader.state_dict()
        with replacing(loader, {"_iterator": self._lent}):
            return loader.state_dict()

    def discarded(self, start: int) -> int:
        """Return how many batches before batch `start` must be loaded."""
        return start % max(self._loader.num_workers, 1)

    def open(self, indices: Indices | None, discarded: int = 0, *, is_first_epoch: bool) -> Iterator[Any]:
        """Begin an epoch.

        indices: replaces the sampler's `__iter__`. A loader with workers calls it twice, and uses the second result.
        discarded: how many batches the caller will drop.
        """
        loader = self._loader
        if not (iterates_like_dataloader(loader) or is_torchdata_loader(loader)):
            return iter(loader)
        if getattr(loader, "_initial_iter_for_state_dict", False) and indices is None:
            created: Iterator[Any] = iter(loader)  # torchdata has already created this epoch's iterator
            self._lent = _LentIterator(created)
            return created
        is_new = self._persistent is None or bool(indices) != bool(self._given.indices)
        source: Any = self._copy(discarded) if is_new else self._persistent
        if is_new and indices:  # DataLoader refuses to set its sampler
            source.__dict__[self._sampler_name()] = self._given = _GivenSampler(self.sampler)
        self._given.indices = indices
        if loader.persistent_workers and is_new:
            if is_first_epoch or not self.seeding:
                self.seeding = seeding_of(loader)
            else:  # an undisturbed run draws no seed in this epoch, and starts the sampler only once
                source.generator = generator_at(self.seeding)
                self._given.ignores_next = True
        batches: Iterator[Any] = iter(source)
        if is_torchdata_loader(loader):
            self._lent = _LentIterator(batches)
            self.lend_iterator()
        return map(self._unpacked, batches) if loader.num_workers else batches

    def skip_loaded_epoch(self, *, is_exhausted: bool) -> None:
        """Let a loader apply the state that it has loaded, without continuing that state's epoch afterwards."""
        if is_torchdata_loader(self._loader):
            source = self._copy(0)
            source.state_dict()  # creates the iterator
            source._initial_iter_for_state_dict = False
        elif is_exhausted:
            self._loader.state_dict()
        else:
            iter(self._loader)

    def _sampler_name(self) -> str:
        return "sampler" if self._loader.batch_sampler is None else "batch_sampler"

    def _copy(self, discarded: int) -> Any:
        loader = self._loader
        source = copy.copy(loader)
        source._iterator = None
        source.is_seeking_copy = True
        if is_torchdata_loader(loader):
            loader.next_iter_state = None
            source._initial_iter_for_state_dict = loader._initial_iter_for_state_dict = False
        if loader.num_workers:
            random = _WorkerRandom(loader, self.workers, discarded, self.copied)
            source.worker_init_fn = random.initialize
            source.collate_fn = random.collate
        if loader.persistent_workers:
            self._persistent = source
        return source

    def _unpacked(self, reported: Any) -> Any:
        batch, worker, state = reported
        self.workers[worker] = state
        return batch
