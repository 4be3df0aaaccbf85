"""Reads the epochs of a loader, and continues one from a saved position.

| loader | advances by |
|---|---|
| a DataLoader or StatefulDataLoader with a map-style dataset | skipping indices (`seeking.py`) |
| has `state_dict` and `load_state_dict` that hold more than a count | those methods |
| a simple wrapper around such a DataLoader with workers | skipping indices behind it (`shortcuts.py`) |
| anything else, and a stream whose state dict lacks its shuffle buffer | loading the epoch's earlier batches again |

The order of an epoch depends on the generators and counters when its iterator is created, and on the random numbers
that are drawn while it is read (`replay.py`). A resume repeats both, and then puts the generators back.
"""

import copy
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice, repeat
from types import FunctionType
from typing import Any, cast

from torch.utils.data import IterableDataset

from ....checkpoint_io.random_state import launched_world_size
from ....checkpoint_io.random_streams import reseeded
from ...resume_check.check import Doubt, current_check
from ..migrations import position_of_format_1
from ..walk.worker_copies import WorkerCopy
from .dealing import Division, division_of, global_order, length_of, order_rule
from .histories import LoaderHistories, dataloaders_in
from .lazy_loaders import LazyLoader
from .loader_parts import LoaderParts, samplers_of
from .own_state import forget_loaded_state, has_incomplete_state, method_of, only_counts, skip_to_epoch
from .positions import LoaderShape, Position, continuation, decoded
from .replay import END, Recorder, Recording, TimedBatches
from .resizing import (
    global_seeds,
    launched_rank,
    log_once,
    note_other_batches,
    refuse_unless_allowed,
    seeds_of_new_rank,
    warn_of_inexact_resumes,
)
from .seeking import Indices, SeekingLoader, is_torchdata_loader, iterates_like_dataloader, pickled_states
from .shortcuts import Shortcut, WrapperPass, can_skip
from .unheld_generators import as_before_restore

_UNORDERED = "with in_order=False, it is not known which batches were used"
_RACE = "several workers race to write {}, so whatever depends on that value is not exact: use at most one worker"
_REPEATABLE = (
    "create the loader again after each restart, from the same data, seeds and number of workers, or give it "
    "state_dict() and load_state_dict()"
)


class EpochReader:
    """The running epoch of one loader.

    Attributes:
        at: The position, without the parts that `full_position` collects.
        readers: The number of ranks between which the data is divided, if that is not the world size.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self.parts = self._sampling_parts = LoaderParts(loader)
        self.readers: int | None = getattr(loader, "dp_world_size", None)
        self._selection = self.parts.selection()
        self._seeking = SeekingLoader(loader)
        if iterates_like_dataloader(loader) or is_torchdata_loader(loader):
            self._inner = LoaderHistories()
        else:
            self._inner = LoaderHistories(loader)
        self._lazy = LazyLoader.of(loader)
        self._pass: WrapperPass | None = None
        self._recorder = Recorder(self.parts, Recording())
        self._batches: Iterator[Any] = iter(())
        self._seeds: dict[str, int] = {}
        self._has_failed = False
        start = getattr(loader.__class__, "__iter__", None)
        is_builtin = not isinstance(start, FunctionType) or start.__module__.startswith("torch.")
        self._is_one_pass = is_builtin and hasattr(loader, "__next__")
        """Whether each epoch continues where the last one has stopped, as with a generator."""
        self._is_unordered = not getattr(loader, "in_order", True) and getattr(loader, "num_workers", 0) > 1
        self._as_built: tuple[Any, ...] = ()
        self.at = self._describe()

    def close(self) -> None:
        self._seeking.close()
        self._batches = self._recorder.items = iter(())

    @property
    def has_separate_iterators(self) -> bool:
        """Whether a new iterator leaves an older one alone. torch resets the one iterator of persistent workers."""
        return not hasattr(self._loader, "__next__") and not self._keeps_workers()

    def _keeps_workers(self) -> bool:
        return getattr(self._loader, "persistent_workers", False) or self._inner.has_persistent_workers()

    def _inner_histories(self) -> tuple[Any, ...]:
        """A generator is read again from its very first item, which repeats the histories of its loaders."""
        if self._is_one_pass:
            return ()
        return self._inner.record()

    def worker_copy(self, lookahead: int) -> WorkerCopy:
        """Return what the workers have copied."""
        at = self.at
        copied = self._seeking.copied
        has_batches = at.running and (lookahead > 0 or (not at.exhausted and at.position != at.shape.length))
        copied.is_in_use = has_batches or self._keeps_workers()
        return copied

    def fork(self) -> "EpochReader":
        """Return a reader for further epochs. This one keeps the running epoch, until `reinstate` continues it."""
        other = copy.copy(self)
        other._seeking = SeekingLoader(self._loader)
        other._lazy = copy.copy(self._lazy)
        return other

    def reinstate(self) -> None:
        self._seeking.lend_iterator()

    def begin(self) -> None:
        """Begin the epoch with the number `at.epoch`."""
        if self._is_unordered and not self.at.epoch:
            warn_of_inexact_resumes(_UNORDERED, "train with in_order=True")
        self.parts.find_generators()
        if not self._keeps_workers():
            self._seeking.workers = {}
            self._seeking.copied = WorkerCopy()
        if self.at.own_state is not None:
            forget_loaded_state(self._loader)
        now = self._describe()
        if self._lazy is not None:
            now = replace(now, method="batches", own_state=self._own_state())
        self.at = replace(
            now,
            epoch=self.at.epoch,
            running=True,
            start=self.parts.streams(),
            counters=self.parts.counters(),
            start_workers=dict(self._seeking.workers) if now.shape.is_stream else {},
            rule=order_rule(self._loader),
            inner=self._inner_histories(),
        )
        if not self._is_one_pass:
            self._recorder = Recorder(self.parts, Recording())
        self._choose_adoption()
        self.parts.take_first_states()  # those of a restore are outdated
        with self._inner.following():
            self._open()
        self.at = replace(self.at, start=self.at.start | self.parts.take_first_states())

    def _choose_adoption(self) -> None:
        """A replay must repeat the draws of the inner DataLoaders, whose generators a validation may share."""
        if self.at.method == "batches" and self._lazy is None:
            self._inner.wrapper = self.parts

    def read(self) -> Any:
        """Return the next batch, or END."""
        # A trainer may catch the error of a broken sample and read on. That batch's indices are then used up.
        skipped = self._has_failed and self.at.method == "indices"
        self._has_failed = True
        self.at = replace(self.at, position=self.at.position + 1) if skipped else self.at
        with self._inner.following():
            batch = next(self._batches, END)
        self._has_failed = False
        self.at = replace(self.at, position=self.at.position + (batch is not END), exhausted=batch is END)
        if self.at.position == 1 and self.at.method == "batches":  # a stream may have replaced its generators
            self.parts.find_generators()
        if self._lazy is not None and self._lazy.can_seek and self.at.method == "batches":
            self.at = replace(self.at, method="own")
            self._batches = cast("TimedBatches", self._recorder.items).batches
        return batch

    def end(self) -> None:
        self.at = replace(self.at, running=False, position=0, epoch=self.at.epoch + 1, deal=None)
        self._batches = iter(())
        self._pass = None
        self._has_failed = False

    def full_position(self) -> Position:
        """Return the complete position. The workers' states in it are still pickled."""
        at = self.at
        at = replace(
            at,
            counters=at.counters if at.running else self.parts.counters(),
            recording=self._recorder.recording if at.running or self._is_one_pass else Recording(),
            inner=at.inner if at.running else self._inner_histories(),
            generators=self.parts.generators(),
            workers=dict(self._seeking.workers),
            seeding=self._seeking.seeding,
            own_state=self._own_state(),
            shortcut=self._shortcut(),
        )
        if at.running and at.method == "own" and self._lazy is not None and self._lazy.must_read_again():
            recording = Recording(at.position, None, at.recording.states)
            return replace(at, method="batches", own_state=None, recording=recording)
        return at

    def _shortcut(self) -> tuple[Any, ...]:
        if self._pass is None:
            return ()
        return self._pass.shortcut()

    def _own_state(self) -> Any:
        at = self.at
        if not at.start:  # StatefulDataLoader.state_dict would start the workers and draw random numbers
            return None
        if self._lazy is None:
            return self._seeking.own_state() if at.method == "own" else None
        if at.running and at.method == "batches":
            return at.own_state
        return self._lazy.state()

    # ---- restoring --------------------------------------------------------------------------------------------

    def load(self, state: dict[str, Any]) -> None:
        """Decide where a saved position continues, and set `at`. Raises DataMismatch."""
        if is_torchdata_loader(self._loader):
            self._loader.next_iter_state = None
            self._loader._initial_iter_for_state_dict = False
        now = self._describe()
        if state["format"] == 1:
            saved = position_of_format_1(state, now, self._loader, self.parts, self.readers)
        else:
            saved = decoded(state)
        size = saved.shape.world_size
        if saved.as_built == now.as_built:
            # The trainer may change the lengths from epoch to epoch. The check of the indices covers this epoch's.
            now = replace(now, shape=saved.shape, division=saved.division)
        at, problem, note = continuation(saved, now, is_new_rank=launched_rank() >= size)
        outcome = f"Epoch {at.epoch} continues after {at.position} batches per rank, and had used {saved.position}"
        if problem:
            fix = (
                "give another experiment its own --save, or use the data, the seeds and the batch size of the saved run"
            )
            refuse_unless_allowed(problem, fix, outcome, size)
        elif at.position and self._is_unordered:
            note_other_batches(_UNORDERED, "train with in_order=True", outcome, size)
        elif note:
            log_once(note)
        if at.running and at.method == "own" and has_incomplete_state(self._loader):
            log_once(
                "the loader continues from its own state, which lacks its shuffle buffer or its mixture", "warning"
            )
        for name in self.parts.shared_values:
            if sum(name in counters for _, counters in at.workers.values()) > 1:
                current_check().note_doubt(partial(Doubt, _RACE.format(name)))
        if self.readers != 1:
            self._seeds = seeds_of_new_rank("loader", size, self.parts.generators(), at.generators)
        self.return_to(replace(at, generators=reseeded(at.generators, self._seeds)))

    def return_to(self, at: Position) -> None:
        """Make `resume` continue at a position that `load` has chosen."""
        self.at = at
        if at.own_state is not None and self._lazy is None:
            self._loader.load_state_dict(at.own_state)
        if not at.running:  # now, because the trainer may call `set_epoch` before the next iteration
            self._inner.restore(at.inner)
            self._set_counters()
            self.parts.set_streams({} if self._is_one_pass else self.at.generators)

    def resume(self) -> None:
        """Advance the loader to the position that `load` has chosen. Raises DataMismatch."""
        saved_size = self.at.shape.world_size
        with self.parts.using({}):  # a sampler may draw random numbers in `len`
            now = self._describe()
        at = _with_own_streams(self.at, {**global_seeds(), **self._seeds} if launched_rank() >= saved_size else {})
        at = self.at = replace(
            at,
            shape=now.shape,
            division=now.division,
            as_built=now.as_built,
            rule=at.rule or order_rule(self._loader),
            start_workers=pickled_states(at.start_workers),
        )
        self._seeking = SeekingLoader(self._loader, self._seeking.copied)
        self._recorder = Recorder(self.parts, at.recording)
        self._pass = None
        self._seeking.seeding = at.seeding
        is_read_again = at.running and at.method == "batches"
        self._seeking.workers = dict(at.start_workers) if is_read_again else pickled_states(at.workers)
        self.parts.find_generators()
        if at.own_state is None and not self._is_one_pass:
            skip_to_epoch(self._loader, at.epoch)
        if at.running or at.recording.reads:
            self._choose_adoption()
            with as_before_restore(), self.parts.replaying():
                if not self._take_shortcut(saved_size):
                    self._reopen(saved_size)
            self.parts.find_generators()
            self.parts.set_streams(at.generators)
        elif self._lazy is not None:
            self._lazy.load(at, self.parts)
        elif at.own_state is not None:
            with self.parts.using({}):
                self._seeking.skip_loaded_epoch(is_exhausted=at.exhausted)
        if self._recorder.differs:
            problem = f"the first {at.position} batches of epoch {at.epoch} are not those that the saved run has read"
            note_other_batches(problem, _REPEATABLE, "The epoch continues after them", saved_size)

    def _reopen(self, saved_size: int, shortcut: Shortcut | None = None) -> None:
        at = self.at
        with self.parts.using(at.start), self.parts.rewound(self._set_counters), self._inner.following():
            self._inner.restore(at.inner)
            if self._lazy is not None:
                self._lazy.load(at, self.parts)
            self._open(self._dealt_indices(saved_size), shortcut)

    def _take_shortcut(self, saved_size: int) -> bool:
        """Return whether the position's shortcut has led to the saved run's last batch."""
        at = self.at
        if not (at.shortcut and at.recording.digest and at.method == "batches") or self._skipping_source() is None:
            return False
        shortcut = Shortcut(*at.shortcut)
        with suppress(Exception):  # if the copies are not the cause, the complete reading raises the error again
            self._reopen(saved_size, shortcut)
            if self._pass is not None and self._pass.evidence() == shortcut.evidence:
                self._recorder.recording = at.recording
                self._recorder.differs = False
                return True
        self._batches = iter(())  # this ends the wrapper's generator before the next one begins
        self._recorder = Recorder(self.parts, at.recording)
        return False

    def _skipping_source(self) -> Any:
        """Return the DataLoader that may skip batches, if the loader wraps just one and can begin an epoch again."""
        loader = self._loader
        if iterates_like_dataloader(loader) or hasattr(loader, "__next__") or self._lazy or self.parts.shared_values:
            return None
        match dataloaders_in(loader):
            case [source] if can_skip(source):
                return source
            case _:
                return None

    def _set_counters(self) -> None:
        counters = self.at.counters
        if counters is not None and (self.at.method != "own" or self._lazy is not None):
            # A sampler that the saved world did not have keeps the epoch that the trainer has set.
            epochs = {name: each for name, each in self.parts.counters().items() if name.endswith(".epoch")}
            self.parts.set_counters(epochs | counters)

    def _dealt_indices(self, saved_size: int) -> Indices | None:
        at = self.at
        if at.deal is None or at.division is None:
            return None
        with self.parts.using(at.deal.streams):
            order = global_order(self._loader, at.rule, at.division.samples, at.deal.streams)
        if not at.recording.reads and not Division(*at.deal.division).explains(order, at.deal.head):
            problem = "the sampler's order depends on the world size or the batch size"
            outcome = f"Epoch {at.epoch} continues after {at.deal.used} samples of the new order"
            refuse_unless_allowed(problem, "use the saved run's batch size", outcome, saved_size)
        return partial(iter, at.division.deal(order, at.deal.used))

    # ---- opening ----------------------------------------------------------------------------------------------

    def _open(self, dealt: Indices | None = None, shortcut: Shortcut | None = None) -> None:
        at = self.at
        recorder = self._recorder
        seeking = self._seeking
        self._inner.copied = seeking.copied
        self._pass = None
        if at.method == "none":
            self._batches = iter(())
        elif at.method == "indices":
            sampler = seeking.sampler  # a reference to `seeking` would keep its workers until a garbage collection

            def indices() -> Iterator[Any]:
                recorder.items = dealt() if dealt else iter(sampler)
                return recorder

            # torchdata's loader holds its iterator, which holds the recorder. A strong reference back to the loader
            # would leave the workers to a garbage collection, which waits 5 s for each.
            self._sampling_parts = self.parts.for_sampling(samplers_of(self._loader))
            recorder.parts = weakref.proxy(self._sampling_parts)
            start = at.position - (at.deal.first if at.deal else 0)
            recorder.skip = start - (discarded := seeking.discarded(start))
            self._batches = seeking.open(indices, discarded, is_first_epoch=not at.epoch)
            if start:  # a loader without workers has not asked for indices yet
                recorder.replay()
            deque(islice(self._batches, discarded), maxlen=0)
        elif at.method == "batches" and (source := self._skipping_source()) is not None:
            self._pass = WrapperPass(self._loader, source, shortcut)
            with self._pass.running():
                items = map(self._pass.read, repeat(iter(self._loader)))
            recorder.items = TimedBatches(items, at.recording.reads, self._pass.shortcut)
            self._batches = recorder
            recorder.replay()
        else:
            is_new = getattr(self._loader, "next_iter_state", None) is None
            self._batches = seeking.open(None, is_first_epoch=not at.epoch)
            if self._lazy is not None:
                self._batches = self._lazy.open(self._batches, at)
            elif is_new and at.method == "own" and only_counts(self._loader, is_stream=at.shape.is_stream):
                self.at = replace(at, method="batches")
            if self.at.method == "batches":
                recorder.items = TimedBatches(self._batches, at.recording.reads)
                self._batches = recorder
                recorder.replay()

    def _describe(self) -> Position:
        loader = self._loader
        size = launched_world_size()
        dataset = getattr(loader, "dataset", None)
        is_stream = isinstance(dataset, IterableDataset) or issubclass(loader.__class__, IterableDataset)
        shape = LoaderShape(
            size, self.readers or size, length_of(loader), length_of(dataset), self._selection, is_stream
        )
        division = division_of(loader)
        self._as_built = self._as_built or (*shape, *(division or ()))
        return Position(shape, division, as_built=self._as_built, method=method_of(loader, is_stream=is_stream))


def _with_own_streams(at: Position, seeds: Mapping[str, int]) -> Position:
    """Return an old rank's position for a new rank, whose order and workers follow from the new rank's `seeds`."""
    if not seeds:
        return at
    states = tuple((n, name, reseeded({name: each}, seeds, str(n))[name]) for n, name, each in at.recording.states)
    seeder = next((name for name in at.start if name.endswith("DataLoader.generator")), "torch")
    return replace(
        at,
        start=reseeded(at.start, seeds, "start"),
        recording=at.recording._replace(states=states, digest=None),
        refetch=tuple(reseeded(each, seeds, f"refetch {n}") for n, each in enumerate(at.refetch)),
        seeding=at.seeding and reseeded({seeder: at.seeding}, seeds, "workers")[seeder],
        workers={
            n: (reseeded(each, seeds, f"worker {n}"), {}) for n, (each, _) in at.workers.items() if seeder not in seeds
        },
        start_workers={},
    )
