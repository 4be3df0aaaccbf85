"""Divides a loader's epochs into the batches of steps. A step never has batches of two epochs."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from ..pytorch.loader import ResumableLoader


def is_one_shot(loader: object) -> bool:
    """Return whether `loader` is an iterator, such as a generator, whose `__iter__` does nothing to start it again."""
    code = getattr(getattr(type(loader), "__iter__", None), "__code__", None)
    return isinstance(loader, Iterator) and not (code and code.co_names)


class StepBatches:
    """The batches of `epochs` epochs, or of any number if that is None.

    Attributes:
        epoch, index, starts_epoch: Describe the latest result of `take`.
    """

    def __init__(self, loader: Iterable[Any], epochs: int | None) -> None:
        self.loader: ResumableLoader[Any] = loader if isinstance(loader, ResumableLoader) else ResumableLoader(loader)
        self.epoch, self.index, self.starts_epoch = 0, 0, False
        self._epochs = 1 if is_one_shot(loader) else epochs
        self._running: Iterator[Any] | None = None

    def take(self, count: int) -> list[Any]:
        """Return the next `count` batches, fewer at the end of an epoch, and none after the last epoch."""
        loader = self.loader
        while self._epochs is None or loader.epoch < self._epochs:
            epoch, starts = loader.epoch, not loader.running
            if self._running is None:
                self._set_epoch()
                self._running = iter(loader)
            index, batches = loader.position, list(islice(self._running, count))
            if len(batches) < count:
                self._running = None
            if batches:
                self.epoch, self.index, self.starts_epoch = epoch, index, starts
                return batches
            if starts:
                raise ValueError(
                    f"epoch {epoch} of the loader has no batch: pass a loader that starts again in each epoch, and "
                    "that has at least one batch on every rank"
                )
        return []

    def _set_epoch(self) -> None:
        """Include the dataset, because the trainer has no place before an epoch's first batch to do that."""
        self.loader.set_sampler_epoch()
        for each in (self.loader, getattr(self.loader, "dataset", None)):
            if callable(set_epoch := getattr(each, "set_epoch", None)):
                set_epoch(self.loader.epoch)

    def ends_epoch(self) -> bool:
        return self._running is None or not self.loader.has_next()
