"""Measures step and checkpoint times, and derives the next step to save for a tier with an automatic interval.

The measurements outlive rounds. Every rank measures, because any process may be rank 0 in the next round, and rank 0
decides for all (`due_steps.py`).

An interval is only a forecast. If a checkpoint takes longer, or nothing is measured yet, ranks poll at later steps
until it is durable, and only then schedule the next one. So every checkpoint finds a free staging buffer.
"""

from collections import deque
from dataclasses import dataclass, replace
from statistics import median

from ...protocol.checkpoints import FaultRate, SaveId
from ...protocol.host.notes import Note
from ...protocol.reports.standby import StandbyCost
from .interval import FIRST_STEPS, Cost, LocalIntervals, next_interval, next_local_intervals

SAVES_REMEMBERED = 5
STEPS_REMEMBERED = 99
MIN_SAMPLES = 9
"""The number of step times needed before their median is used."""
WRITE_COPIES = 4
MOST_ASSUMED_S = 0.1
"""Until it is measured, a local write is assumed to slow training down by this many copies, but at most this long.

That is what a write to tmpfs costs on busy cores. The limit keeps the guess from stretching a large job's interval.
"""
QUIET_S = 60.0
"""Log at most one change of the interval in this time, because short intervals fluctuate with disk speed."""
LOOKS = 4
"""Ranks poll a pending checkpoint again after 1/LOOKS of the steps that it has taken so far."""


@dataclass(frozen=True, slots=True)
class DueStep:
    """A step at which the ranks save, or only poll if `saved` is False, and rank 0 announces the next such step."""

    step: int
    saved: bool = True


class Cadence:
    """Chooses the checkpoint interval. `settled` is thread-safe; the other methods are for the training thread."""

    setting = "save_interval"
    first_steps = FIRST_STEPS

    def __init__(self, note: Note, *, continuous: bool = False) -> None:
        self.steps = self.first_steps
        """The current interval in steps."""
        self.can_stand_by = False
        """Whether standby checkpoints can take the place of writes. Equal on all ranks."""
        self.standby_steps = 1
        """The interval in steps that this tier wants for them."""
        self.replication_s = 0.0
        """The time to leave for replicating a local checkpoint, according to the controller."""
        self._note = note
        self._logged_steps = self.steps
        self._why: str | None = None
        """The interval that was last logged, and the reason for the current one."""
        self._quiet_until = 0.0
        self._continuous = continuous
        self._step, self._since, self._saved_at = 0, 0.0, 0
        """The last due step, the time when it was reached, and the last step that was due for a checkpoint."""
        self._first_step = 0
        """The first step of the round, whose time is not measured."""
        self._last = self._saving_s = 0.0
        """When the last step finished, and the seconds spent in `save` since then."""
        self._has_written = False
        """Whether a checkpoint has begun since then."""
        self._idle: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        self._busy: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        """Step times in seconds without and with a checkpoint being written."""
        self._held: deque[float] = deque(maxlen=SAVES_REMEMBERED)
        self._writing: dict[SaveId, float] = {}
        """The start time of each pending checkpoint."""
        self._durable: tuple[float, ...] = ()
        """Seconds until recent checkpoints were durable. Replaced rather than mutated, because threads share it."""

    # ---- measurements -----------------------------------------------------------------------------------------

    def begin(self, step: int, now: float) -> None:
        """Restart the step timing, at the first call of `checkpointer.due` in a round."""
        self._writing.clear()
        self._step = self._saved_at = self._first_step = step
        self._since = self._last = now
        self._saving_s = 0.0

    def inherit(self, cost: StandbyCost) -> None:
        """Start from an earlier round's measurement of standby checkpoints, which only the local tier can use."""

    def passed(self, now: float) -> None:
        """Record the end of a step."""
        # `_has_written` covers a write that has begun and ended within this step.
        times = self._busy if self._writing or self._has_written else self._idle
        times.append(now - self._last - self._saving_s)
        self._last = now
        self._saving_s = 0.0
        self._has_written = False

    def called(self, save: SaveId, now: float) -> None:
        """Record the start of a checkpoint."""
        self._writing[save] = now
        self._has_written = True

    def held(self, seconds: float, *, is_new: bool = True) -> None:
        """Record how long a new checkpoint has blocked training, or how much longer the latest one has."""
        if is_new:
            self._held.append(seconds)
        elif self._held:
            self._held[-1] += seconds
        self.exclude(seconds)

    def exclude(self, seconds: float) -> None:
        """Leave a wait for a checkpoint out of the time of the running step."""
        self._saving_s += seconds

    def settled(self, save: SaveId, now: float, *, written: bool) -> None:
        """Record that a checkpoint is durable or has failed."""
        began = self._writing.get(save)
        if began is not None and written:
            self._durable = (*self._durable[1 - SAVES_REMEMBERED :], now - began)
        self._writing.pop(save, None)

    @property
    def _stall_s(self) -> float:
        return median(self._held) if self._held else 0.0

    def _cost(self, step_s: float, durable_s: float, assumed_slowdown_s: float = 0.0) -> Cost:
        slowdown_s = assumed_slowdown_s
        if min(len(self._idle), len(self._busy)) >= MIN_SAMPLES:
            busy_s = median(self._busy)
            # The share of a step that is lost during a write, for as long as the write lasts but at least one step.
            slowdown_s = max(1 - median(self._idle) / busy_s, 0.0) * max(durable_s, busy_s)
        return Cost(step_s, self._stall_s + slowdown_s, durable_s)

    # ---- scheduling -------------------------------------------------------------------------------------------

    def after(self, due: DueStep, now: float, rate: FaultRate, ranks: int) -> DueStep:
        """Return the next step at which the ranks save or poll. Called when `due` is reached, before it is saved."""
        step_s = max((now - self._since) / max(due.step - self._step, 1), 1e-6)
        self._step = due.step
        self._since = now
        if due.saved:
            self._saved_at = due.step
        if self._writing:
            return DueStep(due.step + max((due.step - self._saved_at) // LOOKS, 1), saved=False)
        return self._next(due, step_s, rate, ranks)

    def _next(self, due: DueStep, step_s: float, rate: FaultRate, ranks: int) -> DueStep:
        """Like `after`, when no earlier checkpoint is pending."""
        # The first checkpoint is about to begin, and there is no interval until it has been timed.
        if due.saved and not self._durable:
            return DueStep(due.step + 1, saved=False)
        if not self._durable:
            return DueStep(due.step + self.steps)  # the first checkpoint failed, or the trainer did not save it
        cost = self._cost(step_s, max(self._durable))
        return self._adopt(due, *next_interval(self.steps, cost, rate, ranks, continuous=self._continuous))

    def _adopt(self, due: DueStep, steps: int, why: str | None) -> DueStep:
        now = self._since
        if why:
            self.steps = steps
            self._why = why
        if self.steps != self._logged_steps and now >= self._quiet_until:
            self._note("info", f"{self.setting}: {self._logged_steps} -> {self.steps} steps, because {self._why}")
            self._logged_steps = self.steps
            self._quiet_until = now + QUIET_S
        # The interval counts from the last checkpoint, so polling may have used it up already.
        return DueStep(max(self._saved_at + steps, due.step + 1))


class LocalCadence(Cadence):
    """Chooses the intervals of written and of standby checkpoints, and keeps every step until their cost is known.

    It uses medians, because one slow checkpoint, such as the first of a process, must not leave steps unsaved.
    A new process inherits the cost of a copy, so that a restart does not begin with a copy in every step.
    """

    setting = "non_persistent_save_interval"
    first_steps = 1

    def __init__(self, note: Note) -> None:
        super().__init__(note)
        self._inherited: StandbyCost | None = None
        """An earlier round's measurement, until this process has derived its first interval of writes."""

    def inherit(self, cost: StandbyCost) -> None:
        missing = SAVES_REMEMBERED - len(self._held)
        if missing and cost.stall_s:
            self._held.extendleft([cost.stall_s] * missing)
            self._inherited = cost

    def _next(self, due: DueStep, step_s: float, rate: FaultRate, ranks: int) -> DueStep:
        is_first_step = due.step == self._first_step
        if is_first_step and self._inherited is not None:
            intervals, _ = self._intervals(self._inherited.step_s, rate, ranks)
            self.standby_steps = intervals.staged
        if len(self._held) < SAVES_REMEMBERED or is_first_step:
            if self.can_stand_by:
                return DueStep(due.step + 1, saved=False)
            return self._adopt(due, self.steps, why=None)
        intervals, why = self._intervals(step_s, rate, ranks)
        self._inherited = None
        self.standby_steps = intervals.staged
        return self._adopt(due, intervals.written, why)

    def _intervals(self, step_s: float, rate: FaultRate, ranks: int) -> tuple[LocalIntervals, str | None]:
        assumed_s = min(WRITE_COPIES * self._stall_s, MOST_ASSUMED_S)
        cost = self._cost(step_s, median(self._durable or [assumed_s]), assumed_s)
        cost = replace(cost, replication_s=self.replication_s, is_inherited=self._inherited is not None)
        copy_s = self._stall_s if self.can_stand_by else None
        return next_local_intervals(self.steps, cost, copy_s, rate, ranks)
