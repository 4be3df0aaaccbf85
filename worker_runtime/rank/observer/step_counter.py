"""Numbers the steps of an unmodified script, and records them in the heartbeat page as pings."""

import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from time import clock_gettime_ns, monotonic_ns
from typing import Any

from ...cpython.frames import callers
from ...shared.beat_page import (
    W_FIRST_PING,
    W_IRREGULAR,
    W_PING,
    W_STALLED,
    W_STEP,
    W_STRIDE,
    W_TRAINS_SINCE,
    note_early_ping,
)
from ...shared.step_times import SPENT, SPENT_THEN
from ..heartbeats.stall_meter import StallMeter

FILE_CLOCK = 5
"""CLOCK_REALTIME_COARSE, from which Linux takes the modification times of files."""

SETUP_STEPS = 3
"""Libraries step an optimizer to allocate its state, so a script may still resume after this many steps."""


class StepCounter:
    """Counts steps from 1, or from the step at which the script has resumed."""

    def __init__(self, words: "memoryview[int]") -> None:
        self._words = words
        self._step = 0
        self._stalls = StallMeter()
        self.taken = 0
        """The number of steps that this process has run."""

    @property
    def is_training(self) -> bool:
        return self.taken > SETUP_STEPS

    def resume_after(self, step: int) -> None:
        """Continue the count after `step`, unless the training is under way."""
        if not self.is_training:
            self._step, self._stalls = step, StallMeter()
            self._words[W_PING] = self._words[W_FIRST_PING] = self._words[W_STRIDE] = 0

    def count(self) -> None:
        words = self._words
        now = monotonic_ns()
        if not words[W_FIRST_PING]:
            if _is_allocating_state():
                return
            words[W_TRAINS_SINCE] = clock_gettime_ns(FILE_CLOCK)
        self.taken += 1
        words[W_STEP] = self._step = self._step + 1
        if not words[W_STRIDE]:
            note_early_ping(words, now)
        if now >= self._stalls.due:
            words[W_STALLED], words[W_IRREGULAR] = self._stalls.measure(words, now)
        words[W_PING] = now
        words[SPENT_THEN] = words[SPENT]


def _is_allocating_state() -> bool:
    """Whether the caller is within the empty step by which torch's `get_state_dict` creates an optimizer's state."""
    return any(frame.f_code.co_name == "_init_optim_state" for frame in callers(sys._getframe()))  # pyright: ignore[reportPrivateUsage]


def steps_of(optimizer: Any) -> int | None:
    """Return how many steps the state of `optimizer` has recorded: 0 if it has no counter, None if it is new."""
    with suppress(Exception):  # an optimizer may keep anything in its state
        states: Iterable[Mapping[str, Any]] = (*optimizer.state.values(), *optimizer.param_groups)
        if any(optimizer.state.values()):
            counters = [each["step"] for each in states if "step" in each]
            # Adagrad has its state from the start, and the counter of a frozen parameter stays at 0.
            return next((min(steps, 1 << 62) for steps in map(int, counters) if steps > 0), None) if counters else 0
    return None
