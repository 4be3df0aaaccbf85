"""Notices a trainer that takes batches from its loader ahead of its steps without declaring it.

The saved position is then beyond the trained batches. Such a trainer takes them in another thread, or takes more of
them before its first ping than the constant number of its later steps. One long first step may be chance, so a resume
is refused only if the resumed run does the same.
"""

import threading
from typing import NamedTuple

from ...rank.process_hooks import current_round
from ...shared.beat_page import W_STEP
from .resizing import log_once, refuse_unless_allowed

OPTIONAL_INTERNALS = ("_words",)

_AHEAD = "the trainer takes batches from the loader ahead of its steps"
_FIX = "if it is one batch ahead, use ResumableLoader(loader, prefetches=True); otherwise wrap the prefetcher instead"
_EVIDENCE = 3
"""The number of ordinary steps after which the first one is judged."""


class ReadingHabits(NamedTuple):
    """How a run has read its loader.

    inspections: how often it took one batch from a new iterator and dropped that, before its first ping.
    first: the number of batches that it took from its last iterator before its first ping.
    usual: the number of batches in each later step within an epoch; 0 until several such steps have passed.
    in_thread: whether a thread other than the main one has taken batches.
    """

    inspections: int = 0
    first: int = 0
    usual: int = 0
    in_thread: int = False


class PrefetchWatch:
    """Counts a loader's batches between pings.

    Attributes:
        saved: The habits of the run that saved the restored position.
    """

    def __init__(self, *, is_declared: bool) -> None:
        self.habits = self.saved = ReadingHabits()
        self._is_declared = is_declared
        self._step: int | None = None
        self._steps = self._ordinary_steps = self._batches = self._previous = 0
        self._touches_end = self._is_resumed = False
        self._before_restore: ReadingHabits | None = None

    def note_iterator(self, *, is_running: bool) -> bool:
        """Count a new iterator. Return whether the previous one only inspected a batch, as in the first run."""
        self._follow_pings()
        self._touches_end = True
        if self._steps or self._step is None:
            return False
        is_inspection = is_running and self._batches == 1
        self._batches = 0
        self.habits = self.habits._replace(inspections=self.habits.inspections + is_inspection, first=0)
        return is_inspection and self.habits.inspections <= self.saved.inspections

    def note_batch(self, *, is_last: bool) -> None:
        """Count a batch, or the end of an epoch. Raises DataMismatch if the restored position turns out to be ahead."""
        self._follow_pings()
        self._batches = self._batches + 1
        self._touches_end = self._touches_end or is_last
        if self._is_declared or (round := current_round()) is None:
            return
        if not self._steps and not is_last:
            self.habits = self.habits._replace(first=self.habits.first + 1)
        if threading.current_thread() is not threading.main_thread() and not self.habits.in_thread:
            self.habits = self.habits._replace(in_thread=True)
            self._warn()
        usual = self.habits.usual or self.saved.usual
        if self.saved.first == self.habits.first > usual > 0:
            self._refuse(round.world_size)

    def note_nested(self) -> None:
        """Note that an older iterator continues, so it has not merely inspected a batch."""
        if not self._steps:
            self.habits = self.habits._replace(inspections=max(self.habits.inspections - 1, 0), first=0)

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
        """Return the habits to save. Counts that show an ordinary trainer are left out."""
        habits = self.habits
        is_ahead = habits.first > max(habits.usual or self.saved.usual, 1)
        counts = (habits.first, habits.usual or self.saved.usual) if is_ahead else (0, 0)
        return ReadingHabits((self.saved if self._is_resumed else habits).inspections, *counts, habits.in_thread)

    def resume(self, saved: ReadingHabits, saved_size: int, *, is_in_epoch: bool) -> None:
        self.saved = saved if is_in_epoch else ReadingHabits(saved.inspections)
        self._is_resumed = True
        if self._batches == 1:  # the trainer has inspected a batch before the restore
            self._before_restore = self.habits
            self.habits = ReadingHabits(self.habits.inspections + 1)
            self._batches = 0
        if self.saved.in_thread:  # an exception in that thread might never reach the trainer
            self._refuse(saved_size)

    def _refuse(self, saved_size: int) -> None:
        self.saved = ReadingHabits(self.saved.inspections)
        refuse_unless_allowed(_AHEAD, _FIX, "The prefetched batches are lost", saved_size)

    def _follow_pings(self) -> None:
        round = current_round()
        step = None if round is None else round._words[W_STEP]  # pyright: ignore[reportPrivateUsage]
        if self._step is not None and step != self._step:
            if self._steps and self._batches and not self._touches_end:
                self._note_ordinary_step()
            self._steps = self._steps + 1
            self._batches = 0
            self._touches_end = False
        self._step = step

    def _note_ordinary_step(self) -> None:
        if self._ordinary_steps and self._batches != self._previous:
            self.habits = self.habits._replace(first=0)  # if the steps vary, a long first one is no evidence
        self._ordinary_steps = self._ordinary_steps + 1
        self._previous = self._batches
        if self._ordinary_steps == _EVIDENCE:
            self.habits = self.habits._replace(usual=self._batches)
            if self.habits.first > self._batches:
                self._warn()

    def _warn(self) -> None:
        log_once(f"it seems that {_AHEAD}, so a resume within an epoch would be refused: {_FIX}", "warning")
