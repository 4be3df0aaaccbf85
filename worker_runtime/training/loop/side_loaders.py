"""Decides whether an iterator over a `ResumableLoader` in a loop's state continues the restored epoch.

By itself, a loader gives that epoch to the next iterator, new or old. But a step may call `iter` in order to begin
another epoch, as in `next(iter(extra))` or every N steps. So an epoch ends once the script has dropped its iterators,
and an iterator from before the restore receives the restored epoch at once.
"""

from collections.abc import Collection, Generator, Iterator
from contextlib import contextmanager
from typing import Any

from ..data.loader import IteratorControl, ResumableLoader, loader_behind
from .contents import StateContents
from .generators import GeneratorLoader


class SideLoaders:
    """The loaders on which the script calls `iter` itself."""

    def __init__(self, contents: StateContents, passed: Collection[ResumableLoader[Any] | None], main: object) -> None:
        """passed: the loaders whose iterators are passed by name. main: the loader that the loop reads."""
        holders = [*passed, *map(loader_behind, contents.of_type(Iterator).values())]
        self._loaders: dict[str, IteratorControl] = {}
        self._waiting: list[str] = []
        for path, loader in contents.of_type(ResumableLoader).items():
            if loader is main or isinstance(loader, GeneratorLoader):
                continue
            self._loaders[path] = IteratorControl(loader)
            if any(loader is each for each in holders):  # a batch that is taken ahead is then passed too
                self._loaders[path].allow_reading_ahead()

    @contextmanager
    def restoring(self) -> Generator[None]:
        iterators = {path: loader.iterator() for path, loader in self._loaders.items()}
        yield
        for path, iterator in iterators.items():
            if iterator is not None:
                self._loaders[path].hand_over(iterator)
        self._waiting = [path for path, loader in self._loaders.items() if loader.awaits_iterator]

    def end_dropped_epochs(self) -> None:
        for loader in self._loaders.values():
            loader.end_dropped_epoch()

    def take_continued(self) -> list[str]:
        """Return the loaders whose restored epoch a new iterator has continued. Later calls return none."""
        waiting = self._waiting
        self._waiting = []
        return [path for path in waiting if not self._loaders[path].awaits_iterator]
