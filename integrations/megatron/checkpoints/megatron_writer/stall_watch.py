"""Warns of a save of Megatron that makes no progress. The save goes on, because slow storage may still finish it.

Megatron reports no progress, so rank 0 watches the size of the files, which all ranks write into one directory.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from time import monotonic

from .....worker_runtime import Round
from .....worker_runtime.training.job_requests import report_pending_save
from ..directory import checkpoint_in, size_of
from .save_record import Save

LOOKS_PER_LIMIT = 8


class OldestSaveWatch:
    """Reports and watches the oldest pending save on rank 0, because the other saves wait for it."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._save: Save | None = None
        self._watch: StallWatch | None = None

    def follow(self, pending: Sequence[Save]) -> None:
        """Call this whenever the pending saves have changed."""
        save = next(iter(pending), None)
        if save is self._save or self._round.rank != 0:
            return
        has_waited = self._save is not None
        self._save = save
        if self._watch is not None:
            self._watch.end()
        if save is None:
            return
        report = partial(report_pending_save, save.step, save.directory)
        report()
        if checkpoint := checkpoint_in(save.directory, save.step):
            self._watch = StallWatch(checkpoint, self._round.settings.save_timeout, partial(report, is_stalled=True))
            self._watch.start()
        if has_waited:
            self.note_unfinished()

    def note_unfinished(self) -> None:
        """See `StallWatch.note_unfinished`."""
        if self._watch is not None:
            self._watch.note_unfinished()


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
