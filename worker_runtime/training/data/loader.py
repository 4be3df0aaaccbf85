"""`ResumableLoader`: saves and restores the position of a data loader.

`epochs.py` reads the loader and advances it to a saved position. This module adds what depends on how the trainer
iterates: where epochs begin and end, and batches that were loaded but not yet used. Such batches are saved as the
position before them, and are loaded again with the random numbers that they had.

A new iterator begins a new epoch. But a trainer may also iterate inside its loop, for a training accuracy or a sample
batch. So an older iterator keeps its epoch, which becomes the loader's again when that iterator is read, or when the
inner one ends without a training step in between.
"""

import copy
import pickle
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar, cast

from ....checkpoint_io.random_state import Streams
from ....checkpoint_io.state.objects.nodes import HasWorkers
from ..walk.worker_copies import WorkerCopy, worker_copy_of
from .epochs import EpochReader
from .loader_parts import has_exact_length, samplers_of
from .positions import Position, encoded
from .prefetching import PrefetchWatch, ReadingHabits
from .replay import END
from .resizing import note_other_batches

T = TypeVar("T")
"""No type parameter, because the checkpoint of an object that holds an `_EpochIterator` has this name in a pickle."""


class _Operation(NamedTuple):
    """The start of an epoch or one read, with the generators and the position before it."""

    streams: Streams
    before: Position | None
    is_batch: bool


_OF_EPOCH = ("_reader", "epoch", "position", "running", "_operations", "_refetch", "_peeked")


class _EpochIterator(Iterator[T]):
    """Unlike a generator, this continues after an exception, as a DataLoader's iterator does.

    Attributes:
        suspended: The loader's attributes for this iterator's epoch, while another iterator is read.
        is_training: Whether the iterator is known to serve more than the inspection of a first batch.
    """

    def __init__(self, take: Callable[[Any], T], finish: Callable[[Any], None], *, is_training: bool) -> None:
        self._take = take
        self._finish = finish
        self.is_training = is_training
        self.suspended: dict[str, Any] = {}
        self._has_begun = self._has_ended = False

    @property
    def has_begun(self) -> bool:
        """Whether the iterator has been read. Checkpoints of an object that holds it store the attribute's name."""
        return self._has_begun

    def __next__(self) -> T:
        batch = END if self._has_ended else self._take(self)
        self.is_training = self.is_training or self._has_begun
        self._has_begun = True
        if batch is END:
            self.__del__()
            raise StopIteration
        return batch

    def __del__(self) -> None:
        if not getattr(self, "_has_ended", True):  # an interrupt may have ended `__init__`
            self._has_ended = True
            self._finish(self)


_Reference = Callable[[], _EpochIterator[Any] | None]


class ResumableLoader(HasWorkers, Generic[T]):  # noqa: UP046
    """Wraps a data loader, so that a restore continues with the next batch of the interrupted epoch.

    The order of the samples, and the random numbers that the dataset and the workers draw, are those of an undisturbed
    run. An iterator that was created before the restore continues at the restored position too. In a world of another
    size, the rest of the epoch is dealt out again. If that is impossible or the dataset has changed, the restore or the
    first iteration raises `StateMismatch`, unless `inexact_data` allows that. A stream that does not repeat its batches
    makes a job's resume not exact. Other attributes, such as `sampler`, are those of the wrapped loader.

    Args:
        loader: A DataLoader, any other iterable, or a generator.
        lookahead: For code that prefetches: the largest `unused` that will be passed to `state_dict`.
        prefetches: The trainer always holds the next step's batch when it saves, so a restore yields that batch again.

    Attributes:
        epoch: The number of the running epoch, or between two epochs of the next one. The first is 0.
        position: How many batches of that epoch have been taken.
        running: Whether an epoch has begun and not ended.

    Example:
        ```python
        loader = perdure.ResumableLoader(DataLoader(dataset, batch_size=8, shuffle=True, num_workers=4))
        state = perdure.exact_state(model=model, optimizer=optimizer, loader=loader)
        done = round.checkpointer.restore(state) or 0
        for step, batch in zip(range(done + 1, steps + 1), loader.cycle()):
            train_step(batch)
        ```
    """

    def __init__(self, loader: Iterable[T], *, lookahead: int = 0, prefetches: bool = False) -> None:
        if self.__class__ is ResumableLoader and hasattr(loader, "__next__"):
            self.__class__ = cast("Any", _LoaderWithNext)
        self._loader: Any = loader
        self._reader = EpochReader(loader)
        self.epoch = self.position = 0
        self.running = False
        self._lookahead = max(lookahead, int(prefetches))
        self._prefetches = prefetches
        self._watch = PrefetchWatch(is_declared=self._lookahead > 0)
        self._operations: deque[_Operation] = deque(maxlen=3 * self._lookahead + 1)
        self._refetch = deque[Streams]()
        """The generators for the operations that the saved run had done ahead of its position."""
        self._peeked: list[Any] = []
        """The batch that `has_next` has loaded, or END."""
        self._restored: dict[str, Any] | None = None
        """The position from `load_state_dict`, until the loader has been advanced to it."""
        self._continues = False
        """Whether the next iterator continues the restored epoch."""
        self._loaded: Position | None = None
        self._current: _Reference | None = None
        self._open_iterators = 0

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[T]:
        was_inspected = self._watch.note_iterator(is_running=self.running)
        outer = self._current if self._suspend() and not was_inspected else None
        if was_inspected and self._loaded is not None:
            self._reader.return_to(self._loaded)  # the trainer has only inspected a batch
            self._return_to(self._loaded)
            self._advance()
        elif self._restored is not None:
            self._advance()
        continues = self._continues
        self._continues = False
        if not continues:
            self.end_epoch()
            self._reader.at = replace(self._reader.at, epoch=self.epoch)
            self._operate(self._reader.begin, is_read=False, records=self._lookahead > 0)
            self.running = True
        steps = self._watch.steps()
        iterator = _EpochIterator[T](
            self._take, partial(self._finish, outer, steps), is_training=continues or steps > 0
        )
        self._open_iterators += 1
        self._current = weakref.ref(iterator)
        return iterator

    def cycle(self) -> Iterator[T]:
        """Yield the batches of one epoch after another, and call the sampler's `set_epoch` before each epoch.

        Raises:
            ValueError: If a whole epoch has no batch.
        """
        while True:
            if not self._continues:
                self.end_epoch()
            self.set_sampler_epoch()
            is_empty = not self._continues
            for batch in self:
                is_empty = False
                yield batch
            if is_empty:
                raise ValueError(f"epoch {self.epoch - 1} of the loader has no batch, so cycle() would never yield one")

    def set_sampler_epoch(self) -> None:
        """Call `set_epoch(self.epoch)` on the loader's samplers, as `cycle` does before each epoch."""
        for each in samplers_of(self._loader) if self._restored is not None or not self._continues else ():
            if hasattr(each, "set_epoch"):
                each.set_epoch(self.epoch)

    def has_next(self) -> bool:
        """Return whether the running epoch has another batch. For a stream or a custom sampler, this loads it."""
        if not self.running:
            return False
        if self._restored is not None:
            self.set_sampler_epoch()
            self._advance()
        length = self._exact_length()
        if length is not None:
            return self.position < length
        if not self._peeked:
            self._peeked = [self._operate(self._reader.read, is_read=True, records=True)]
        return self._peeked[0] is not END

    def end_epoch(self) -> None:
        """End the running epoch early. Call this before a save if you have left its loop and will not continue it."""
        if not self.running:
            return
        if self._restored is not None:
            self._advance()
        if not self._reader.at.exhausted:
            self._operations.clear()
            self._refetch.clear()
        self._reader.end()
        self.running, self.position, self.epoch = False, 0, self.epoch + 1
        self._peeked = []
        self._continues = False

    def close(self) -> None:
        """End the workers now. A StatefulDataLoader keeps its workers until it is deleted."""
        self._reader.close()

    def state_dict(self, unused: int = 0) -> dict[str, Any]:
        """Return the position. A restore yields the last `unused` batches again."""
        if self._restored is not None:
            return {"position": (self._restored,)}
        operations = list(self._operations)
        starts = [n for n, each in enumerate(operations[: -1 if self._peeked else None]) if each.is_batch]
        unused = unused or int(self._prefetches and self.running and bool(starts))
        if unused > min(self._lookahead, len(starts)):
            raise ValueError(f"unused={unused} is more than the lookahead or than the batches taken in this epoch")
        again = operations[starts[-unused] if unused else len(operations) - len(self._peeked) :]
        at = (again[0].before if again else None) or replace(self._reader.full_position(), epoch=self.epoch)
        at = replace(
            at,
            generators=self._reader.parts.generators() if again else at.generators,
            workers={worker: pickle.loads(state) for worker, state in at.workers.items()},
            start_workers={worker: pickle.loads(state) for worker, state in at.start_workers.items()},
            refetch=(*(each.streams for each in again), *self._refetch),
            habits=tuple(self._watch.evidence()),
        )
        return {"position": (encoded(at),)}  # a checkpoint stores a tuple as one value, so its layout never changes

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Make the next iteration continue from a result of `state_dict`.

        Raises:
            StateMismatch: If samples would be skipped or repeated, and `inexact_data` does not allow that.
        """
        (saved,) = state["position"]
        self._reader.load(saved)
        at = self._reader.at
        self._watch.resume(ReadingHabits(*at.habits), at.shape.world_size, is_in_epoch=at.running)
        self._restored = saved
        self._loaded = at
        self._return_to(at)

    def _exact_length(self) -> int | None:
        shape = self._reader.at.shape
        if shape.is_stream or not has_exact_length(self._loader):
            return None
        return shape.length

    def _worker_copy(self) -> WorkerCopy:
        return self._reader.worker_copy(self._lookahead)

    def _return_to(self, at: Position) -> None:
        self._peeked = []
        self._continues = at.running
        self._current = None
        self.epoch = at.epoch
        self.position = at.position
        self.running = at.running
        self._operations.clear()

    def _advance(self) -> None:
        self._reader.resume()
        self._restored, self._refetch = None, deque(self._reader.at.refetch)

    def _suspend(self) -> bool:
        """Leave the running epoch to its iterator if that still exists, and go on with a copy."""
        iterator = self._current() if self._current else None
        if iterator is None or not self.running or not self._reader.has_separate_iterators:
            return False
        iterator.suspended = {name: getattr(self, name) for name in _OF_EPOCH}
        self._reader, self._operations, self._refetch = self._reader.fork(), self._operations.copy(), deque[Streams]()
        return True

    def _reinstate(self, iterator: _EpochIterator[Any]) -> None:
        self._suspend()
        self.__dict__.update(iterator.suspended)
        self._reader.reinstate()
        self._watch.note_nested()
        self._current = weakref.ref(iterator)
        iterator.suspended = {}

    def _finish(self, outer: _Reference | None, steps: int, inner: _EpochIterator[Any]) -> None:
        """Return to the outer iterator's epoch at once, because the trainer may save before it reads from that."""
        self._open_iterators -= 1
        iterator = outer() if outer else None
        is_current = self._current is not None and self._current() in (inner, None)
        if not (is_current and iterator and iterator.suspended and steps == self._watch.steps()):
            return
        if iterator.is_training or self.running:  # otherwise this may be a whole epoch of a trainer that rarely pings
            self._current = None
            self._reinstate(iterator)

    def _hand_restored_epoch_to(self, iterator: _EpochIterator[Any]) -> None:
        """Let an iterator from before the restore continue at the restored position, as a new one would."""
        if iterator.has_begun and self._lookahead:
            problem = "the trainer holds prefetched batches from before the restore"
            fix = "take the first batch after the restore"
            note_other_batches(problem, fix, "They are trained on", self._reader.at.shape.world_size)
        self._watch.note_continued()
        iterator.suspended = {}
        self._advance()
        self._continues = False
        self._current = weakref.ref(iterator)

    def _take(self, iterator: _EpochIterator[Any]) -> Any:
        if self._restored is not None:
            self._hand_restored_epoch_to(iterator)
        elif iterator.suspended:
            self._reinstate(iterator)
        reader = self._reader
        if not self.running:
            return END
        records = self._lookahead > 0
        batch = self._peeked.pop() if self._peeked else self._operate(reader.read, is_read=True, records=records)
        self.position = reader.at.position
        self._watch.note_batch()
        if batch is END:
            self.end_epoch()
        return batch

    def _operate(self, operation: Callable[[], Any], *, is_read: bool, records: bool) -> Any:
        """Begin an epoch or read a batch. With `records`, a later `state_dict` can go back to before it."""
        reader = self._reader
        with reader.parts.using(self._refetch.popleft()) if self._refetch else nullcontext():
            if not records:
                return operation()
            streams = reader.parts.streams()
            before = reader.full_position() if is_read else None
            if before is not None and before.own_state is not None:
                before = replace(before, own_state=copy.deepcopy(before.own_state))
            result = operation()
        self._operations.append(_Operation(streams, before, is_read and result is not END))
        return result


class _LoaderWithNext(ResumableLoader[T]):
    """Wraps a loader on which the script calls `next`. No other wrapper may look like an iterator."""

    _batches: Iterator[T] | None = None

    def __next__(self) -> T:
        self._batches = IteratorControl(self).iterator() or iter(self)
        return next(self._batches)


def loader_behind(value: object) -> ResumableLoader[Any] | None:
    """Return the loader that saves the position of `value`, if that is an iterator over a `ResumableLoader`."""
    if isinstance(value, _EpochIterator):
        return cast("Any", value)._take.__self__
    return None


class IteratorControl:
    """Lets perdure's loop report to a loader what has become of the script's iterators."""

    def __init__(self, loader: ResumableLoader[Any]) -> None:
        self._loader: Any = loader

    @property
    def awaits_iterator(self) -> bool:
        """Whether the next iterator would continue a restored epoch."""
        return self._loader._continues

    @property
    def knows_length(self) -> bool:
        """Whether `has_next` needs to load no batch."""
        return self._loader._exact_length() is not None

    @property
    def has_looked_ahead(self) -> bool:
        return bool(self._loader._peeked)

    def iterator(self) -> Iterator[Any] | None:
        """Return the iterator of the running epoch, if the script still has it."""
        loader = self._loader
        if loader.running and loader._current is not None:
            return loader._current()
        return None

    def hand_over(self, iterator: Iterator[Any]) -> None:
        """Continue the restored epoch with `iterator`, so that a new iterator begins the next epoch."""
        if self._loader._restored is not None:
            self._loader._hand_restored_epoch_to(iterator)

    def end_dropped_epoch(self) -> None:
        if not self._loader._open_iterators and not self.awaits_iterator:
            self._loader.end_epoch()

    def allow_reading_ahead(self) -> None:
        self._loader._watch = _UnwatchedHabits(is_declared=True)


class FrameworkLoader(ResumableLoader[T]):
    """The loader of an adapter, which knows how far its framework reads ahead."""

    def __init__(self, loader: Iterable[T], *, lookahead: int = 0, is_undivided: bool = False) -> None:
        """is_undivided: the batches do not depend on the world size, because the framework divides them afterwards."""
        super().__init__(loader, lookahead=lookahead)
        self._watch = PrefetchWatch(is_declared=True)
        if is_undivided:
            self._reader.readers = 1


class _UnwatchedHabits(PrefetchWatch):
    def note_iterator(self, *, is_running: bool) -> bool:
        super().note_iterator(is_running=is_running)
        return False


class EpochsLoader(ResumableLoader[T]):
    """A loader that does not guess whether a trainer inspects batches or reads ahead, because a loop handles that."""

    def __init__(self, loader: Iterable[T]) -> None:
        super().__init__(loader)
        self._watch = _UnwatchedHabits(is_declared=True)


class LoaderWorkers(HasWorkers):
    """Stands for a loader's workers among the objects of an adapter, which lists the loader's parts one by one."""

    def __init__(self, loader: ResumableLoader[Any] | None) -> None:
        self._owner = loader

    def _worker_copy(self) -> WorkerCopy:
        if self._owner is None:
            return WorkerCopy()
        return worker_copy_of(self._owner)


def recorded_length(loader: ResumableLoader[Any]) -> int | None:
    """Return the length of the running epoch without a call of `len`, in which a sampler may draw random numbers."""
    return loader._reader.at.shape.length  # pyright: ignore[reportPrivateUsage]
