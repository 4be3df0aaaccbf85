"""Follows how a trainer takes batches from its loader apart from its steps.

A trainer may inspect a batch before its first step, which must not use up the restored epoch. A thread that takes
batches runs ahead of the steps, so the saved position is beyond the trained batches.
"""

from typing import NamedTuple

from ...rank.process_hooks import current_round
from ...shared.beat_page import W_STEP
from ...shared.threads import is_main_thread
from .resizing import note_other_batches, warn_of_inexact_resumes

OPTIONAL_INTERNALS = ("_words",)

_AHEAD = "a thread takes batches from the loader ahead of the steps"
_FIX = "put ResumableLoader around the prefetcher instead of the loader inside it, and save that one"


class ReadingHabits(NamedTuple):
    """How a run has read its loader.

    inspections: how often it took one batch from a new iterator and dropped that, before its first ping.
    first, usual: unused. They keep the layout of the stored tuple.
    in_thread: whether a thread other than the main one has taken batches.
    """

    inspections: int = 0
    first: int = 0
    usual: int = 0
    in_thread: int = False


class PrefetchWatch:
    """Counts a loader's iterators and batches between pings.

    Attributes:
        saved: The habits of the run that saved the restored position.
    """

    def __init__(self, *, is_declared: bool) -> None:
        self.habits = self.saved = ReadingHabits()
        self._is_declared = is_declared
        self._step: int | None = None
        self._steps = 0
        self._batches = 0
        self._is_resumed = False
        self._before_restore: ReadingHabits | None = None

    def note_iterator(self, *, is_running: bool) -> bool:
        """Count a new iterator. Return whether the previous one only inspected a batch, as in the first run."""
        self._follow_pings()
        if self._steps or self._step is None:
            return False
        is_inspection = is_running and self._batches == 1
        self._batches = 0
        self.habits = self.habits._replace(inspections=self.habits.inspections + is_inspection)
        return is_inspection and self.habits.inspections <= self.saved.inspections

    def note_batch(self) -> None:
        """Count a batch, or the end of an epoch."""
        self._follow_pings()
        self._batches += 1
        if self._is_declared or self.habits.in_thread or current_round() is None:
            return
        if not is_main_thread():
            self.habits = self.habits._replace(in_thread=True)
            warn_of_inexact_resumes(_AHEAD, _FIX)

    def note_nested(self) -> None:
        """Note that an older iterator continues, so it has not merely inspected a batch."""
        if not self._steps:
            self.habits = self.habits._replace(inspections=max(self.habits.inspections - 1, 0))

    def note_continued(self) -> None:
        """Note that an iterator from before the restore continues, so the trainer may still hold its batch."""
        if self._before_restore is not None:
            self.habits = self._before_restore
            self._before_restore = None

    def steps(self) -> int:
        """Return the number of new pings that this object has seen."""
        self._follow_pings()
        return self._steps

    def evidence(self) -> ReadingHabits:
        """Return the habits to save."""
        if self._is_resumed:
            return self.habits._replace(inspections=self.saved.inspections)
        return self.habits

    def resume(self, saved: ReadingHabits, saved_size: int, *, is_in_epoch: bool) -> None:
        self.saved = saved
        self._is_resumed = True
        if self._batches == 1:  # the trainer has inspected a batch before the restore
            self._before_restore = self.habits
            self.habits = ReadingHabits(self.habits.inspections + 1)
            self._batches = 0
        if saved.in_thread and is_in_epoch:
            note_other_batches(_AHEAD, _FIX, "The prefetched batches are lost", saved_size)

    def _follow_pings(self) -> None:
        round = current_round()
        step = None if round is None else round._words[W_STEP]  # pyright: ignore[reportPrivateUsage]
        if self._step is not None and step != self._step:
            self._steps += 1
            self._batches = 0
        self._step = step
