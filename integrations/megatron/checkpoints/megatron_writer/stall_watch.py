"""Warns of a save of Megatron that makes no progress. The save goes on, because slow storage may still finish it.

Megatron reports no progress, so rank 0 watches the size of the files, which all ranks write into one directory.
"""

import threading
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from time import monotonic

from .....worker_runtime import Round
from .....worker_runtime.training.job_requests import report_pending_save
from ..directory import size_of
from .save_files import DurableSave

LOOKS_PER_LIMIT = 8


class PendingSaves:
    """The training's unfinished saves. Rank 0 reports and watches the oldest one, because the others wait for it."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._saves: list[DurableSave] = []
        self._watch: StallWatch | None = None

    def add(self, save: DurableSave) -> None:
        if self._round.rank != 0:
            return
        self._saves.append(save)
        if len(self._saves) == 1:
            self._follow(save)

    def note_unfinished(self) -> None:
        """See `StallWatch.note_unfinished`."""
        if self._watch is not None:
            self._watch.note_unfinished()

    def keep_only(self, steps: Container[int]) -> None:
        """Forget the saves that have ended. `steps` are those of the others."""
        left = [save for save in self._saves if save.step in steps]
        if left and left[0] is self._saves[0]:
            self._saves = left
            return
        self.clear()
        self._saves = left
        if left:
            self._follow(left[0])
            self.note_unfinished()

    def clear(self) -> None:
        if self._watch is not None:
            self._watch.end()
        self._watch = None
        self._saves = []

    def _follow(self, save: DurableSave) -> None:
        report_pending_save(save.step, save.directory)
        if save.checkpoint is not None:
            report = partial(report_pending_save, save.step, save.directory, is_stalled=True)
            self._watch = StallWatch(save.checkpoint, self._round.settings.save_timeout, report)
            self._watch.start()


class StallWatch:
    """Watches one save, from `start` until `end`. `report` is called at most once, in another thread."""

    def __init__(self, checkpoint: Path, limit_s: float, report: Callable[[], None]) -> None:
        self._checkpoint = checkpoint
        self._limit_s = limit_s
        self._report = report
        self._has_ended = threading.Event()
        self._size = 0
        self._advanced_at = monotonic()
        self._unfinished_at = inf
        """When the save was last known to be unfinished. That is now, as long as this rank is inside of it."""

    def start(self) -> None:
        threading.Thread(target=self._run, name="perdure-save-watch", daemon=True).start()

    def note_unfinished(self) -> None:
        """Megatron has looked at its workers. It may not do so again before the end of a long evaluation."""
        self._unfinished_at = monotonic()

    def end(self) -> None:
        self._has_ended.set()

    def _run(self) -> None:
        interval_s = self._limit_s / LOOKS_PER_LIMIT
        measuring: threading.Thread | None = None
        while not self._has_ended.wait(interval_s):
            # Storage that blocks the save may block a look at its files too.
            if measuring is None or not measuring.is_alive():
                measuring = threading.Thread(target=self._measure, name="perdure-save-size", daemon=True)
                measuring.start()
            measuring.join(interval_s)
            idle_s = min(self._unfinished_at, monotonic()) - self._advanced_at
            if idle_s >= self._limit_s and not self._has_ended.is_set():
                self._report()
                return

    def _measure(self) -> None:
        with suppress(OSError):
            size = size_of(self._checkpoint)
            if size != self._size:
                self._size = size
                self._advanced_at = monotonic()
