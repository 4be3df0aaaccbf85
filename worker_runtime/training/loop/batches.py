"""Divides a loader's epochs into the batches of steps. A step never has batches of two epochs."""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from ..data.loader import IteratorControl, ResumableLoader, recorded_length
from .look_ahead import LookAhead


def is_one_shot(loader: object) -> bool:
    """Return whether `loader` is an iterator, such as a generator, whose `__iter__` does nothing to start it again."""
    start = getattr(type(loader), "__iter__", None)
    code = getattr(start, "__code__", None)
    may_start_again = code is not None and bool(code.co_names)  # it does more than `return self`
    return isinstance(loader, Iterator) and not may_start_again


class StepBatches:
    """The batches of `epochs` epochs, or of any number if that is None.

    Attributes:
        epoch, index, starts_epoch: Describe the latest result of `take`.
    """

    def __init__(self, loader: ResumableLoader[Any], epochs: int | None) -> None:
        self.loader = loader
        self.look_ahead = LookAhead(loader)
        self.epoch = 0
        self.index = 0
        self.starts_epoch = False
        self._epochs = epochs
        self._running: Iterator[Any] | None = None
        """The iterator over the present epoch. None between epochs."""
        self._count = 1
        """The number of batches that the latest `take` has asked for."""
        self._expected_length: int | None = None
        """The number of batches in an epoch: the loader's length, or else that of the previous epoch."""

    def take(self, count: int) -> list[Any]:
        """Return the next `count` batches, fewer at the end of an epoch, and none after the last epoch."""
        loader = self.loader
        self._count = count
        while self._epochs is None or loader.epoch < self._epochs:
            epoch = loader.epoch
            starts_epoch = not loader.running
            if self._running is None:
                self._set_epoch()
                self._running = self.look_ahead.iterate()
                self._expected_length = recorded_length(loader) or self._expected_length
            index = loader.position
            batches = list(islice(self._running, count))
            if len(batches) < count:
                self._expected_length = index + len(batches)
                self._running = None
            if batches:
                self.epoch = epoch
                self.index = index
                self.starts_epoch = starts_epoch
                return batches
            if starts_epoch:
                raise ValueError(
                    f"epoch {epoch} of the loader has no batch: pass a loader that starts again in each epoch, and "
                    "that has at least one batch on every rank"
                )
        return []

    def _set_epoch(self) -> None:
        """Call `set_epoch`, also of the dataset, because the trainer has no place before an epoch's first batch."""
        self.loader.set_sampler_epoch()
        for owner in (self.loader, getattr(self.loader, "dataset", None)):
            set_epoch = getattr(owner, "set_epoch", None)
            if callable(set_epoch):
                set_epoch(self.loader.epoch)

    def note_batch(self) -> None:
        """Describe a batch that was taken from `loader` without `take`."""
        position = self.loader.position
        self._expected_length = recorded_length(self.loader)
        self.index = position - 1
        self.starts_epoch = position == 1

    def exact_length(self) -> int | None:
        """Return the number of batches in the running epoch, unless only their loading can show it."""
        if self.loader.running and IteratorControl(self.loader).knows_length:
            return recorded_length(self.loader)
        return None

    def expected_steps(self, later_epochs: int) -> int | None:
        """Guess the number of steps after the running one, if the length of an epoch is known."""
        length = self._expected_length
        if length is None:
            return None
        return (length * (later_epochs + 1) - self.index - 1) // self._count

    def is_at_expected_end(self) -> bool:
        """Like `ends_epoch`, but a guess that loads no batch."""
        length = self._expected_length
        return length is not None and self.index + self._count >= length

    def is_end_expected_within(self, steps: int) -> bool:
        """Guess whether one of the next `steps` steps ends an epoch."""
        length = self._expected_length
        if length is None:
            return False
        left = length - self.index - self._count
        if left <= 0:
            left = length
        return left <= steps * self._count

    def ends_epoch(self) -> bool:
        return self._running is None or not self.look_ahead.has_next()
