"""What saves and steps cost on this rank, and by that when the next save is due: `save_interval` auto, or continuous.

It outlives rounds, as the process does. Every rank measures, since each may be rank 0 of the next round, whose answer
counts for all (`due_steps.py`).

An interval is a forecast. Where a save takes longer, or nothing is known yet, ranks *look* from time to time whether it
is durable, and until it is no other is promised: so there is a free buffer for each.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from ...protocol.checkpoints import FaultRate, SaveId
from .interval import FIRST_STEPS, Cost, next_interval

SAVES_REMEMBERED = 5
STEPS_REMEMBERED = 99
ENOUGH = 9
"""Steps of a kind, before their median says anything."""
QUIET_S = 60.0
"""The log has one change in that time: short intervals change with every breath of the disk."""
LOOKS = 4
"""Ranks look again when a save has taken a fourth longer."""


@dataclass(frozen=True, slots=True)
class DueStep:
    """A step at which all ranks learn of the next one, and whether it is one to save."""

    step: int
    saved: bool = True


class Cadence:
    """`settled` is for any thread, the others for the training thread."""

    def __init__(self, note: Callable[[str, str], None], *, continuous: bool) -> None:
        self.steps = FIRST_STEPS
        """From one save to the next."""
        self._note = note
        self._told, self._why = self.steps, ""
        """What the log says of the interval, and why it is what it is now."""
        self._quiet_until = 0.0
        self._continuous = continuous
        self._step, self._since, self._saved_at = 0, 0.0, 0
        """The last due step and when that was, and the last one that was to be saved."""
        self._last = self._aside_s = 0.0
        """When the last step was done, and what of the time since then is no step's."""
        self._idle: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        self._busy: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        """How long steps took while no save was being written, and while one was."""
        self._held: deque[float] = deque(maxlen=SAVES_REMEMBERED)
        self._writing: dict[SaveId, float] = {}
        """Saves that are not settled, and when they were called."""
        self._durable: tuple[float, ...] = ()
        """How long the last saves took. Replaced, never changed, since threads share it."""

    # ---- what is measured -------------------------------------------------------------------------------------

    def begin(self, step: int, now: float) -> None:
        """A round asks for the first time whether a step is due."""
        self._writing.clear()
        self._step = self._saved_at = step
        self._since = self._last = now
        self._aside_s = 0.0

    def passed(self, now: float) -> None:
        """Another step is done."""
        times = self._busy if self._writing else self._idle
        times.append(now - self._last - self._aside_s)
        self._last, self._aside_s = now, 0.0

    def called(self, save: SaveId, now: float) -> None:
        """A save begins."""
        self._writing[save] = now

    def held(self, seconds: float) -> None:
        """So long training has stood still for a save."""
        self._held.append(seconds)
        self._aside_s += seconds

    def settled(self, save: SaveId, now: float, *, written: bool) -> None:
        """A save is durable, or will never be."""
        began = self._writing.get(save)
        if began is not None and written:
            self._durable = (*self._durable[1 - SAVES_REMEMBERED :], now - began)
        self._writing.pop(save, None)

    def _cost(self, step_s: float) -> Cost:
        durable_s = max(self._durable)
        held_s = median(self._held) if self._held else 0.0
        if min(len(self._idle), len(self._busy)) >= ENOUGH:
            busy_s = median(self._busy)
            held_s += max(1 - median(self._idle) / busy_s, 0.0) * durable_s
        return Cost(step_s, held_s, durable_s)

    # ---- what follows -----------------------------------------------------------------------------------------

    def after(self, due: DueStep, now: float, rate: FaultRate, ranks: int) -> DueStep:
        """What comes after `due`, which is reached, and not saved yet."""
        step_s = max((now - self._since) / max(due.step - self._step, 1), 1e-6)
        self._step, self._since = due.step, now
        if due.saved:
            self._saved_at = due.step
        if self._writing or (due.saved and not self._durable):
            return DueStep(due.step + max((due.step - self._saved_at) // LOOKS, 1), saved=False)
        if not self._durable:
            return DueStep(due.step + self.steps)  # the first one has failed, or the trainer has not made it
        steps, why = next_interval(self.steps, self._cost(step_s), rate, ranks, continuous=self._continuous)
        if why:
            self.steps, self._why = steps, why
        if self.steps != self._told and now >= self._quiet_until:
            self._note("info", f"save_interval: {self._told} -> {self.steps} steps, because {self._why}")
            self._told, self._quiet_until = self.steps, now + QUIET_S
        return DueStep(max(self._saved_at + steps, due.step + 1))
