"""Times the writes of a tier with an automatic interval, and derives its next step to save.

The times outlive rounds, like those of the steps and copies (`measurements.py`). Every rank measures, because any
process may be rank 0 in the next round, and rank 0 decides for all (`due_steps.py`).

An interval is only a forecast. If a checkpoint takes longer, or nothing is measured yet, ranks poll at later steps
until it is durable, and only then schedule the next one. So every checkpoint finds a free staging buffer.

The local tier's schedule also chooses the standby checkpoints between its writes. With a schedule for each, the two
would drift against each other, and copy the state up to twice as often as needed.
"""

from collections import deque
from dataclasses import dataclass, replace
from statistics import median

from ...protocol.checkpoints import SaveId
from ...protocol.host.notes import Note
from .interval import FIRST_STEPS, Cost, LocalIntervals, next_interval, next_local_intervals
from .measurements import CopyKind, Measurements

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

    def __init__(self, measurements: Measurements, note: Note, *, continuous: bool = False) -> None:
        self.steps = self.first_steps
        """The current interval in steps."""
        self.has_interval = False
        """Whether this process has derived that interval. Until then, it only serves the first measurements."""
        self.can_stand_by = False
        """Whether standby checkpoints can take the place of writes. Equal on all ranks."""
        self.standby_steps = 1
        """The interval in steps that this tier wants for them."""
        self.has_fixed_standbys = False
        """Whether they keep a longer interval of the user's, so that they would measure a copy too late."""
        self.replication_s = 0.0
        """The time to leave for replicating a local checkpoint, according to the controller."""
        self.least_steps = 1
        """The shortest interval at which the local tier's writes and their replication keep up."""
        self._measurements = measurements
        self._note = note
        self._logged_steps = self.steps
        self._why: str | None = None
        """The interval that was last logged, and the reason for the current one."""
        self._quiet_until = 0.0
        self._continuous = continuous
        self._saved_at = 0
        """The last step that was due for a checkpoint."""
        self._first_step = 0
        """The first step of the round, whose time is not measured."""
        self._has_written = False
        """Whether a checkpoint has begun since the last step has ended."""
        self._idle: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        self._busy: deque[float] = deque(maxlen=STEPS_REMEMBERED)
        """Step times in seconds without and with a checkpoint being written."""
        self._passed_s = 0.0
        self._passed_steps = 0
        """The time and the number of the steps since the interval was last chosen."""
        self._writing: dict[SaveId, float] = {}
        """The start time of each pending checkpoint."""
        self._written_step = 0
        """The step of the round's latest complete checkpoint."""
        self._durable: tuple[float, ...] = ()
        """Seconds until recent checkpoints were durable. Replaced rather than mutated, because threads share it."""

    # ---- measurements -----------------------------------------------------------------------------------------

    def begin(self, step: int) -> None:
        """Note the first call of `checkpointer.due` in a round."""
        self._writing.clear()
        self._written_step = 0
        self._saved_at = step
        self._first_step = step

    def passed(self, step_s: float) -> None:
        """Record the time of a step that has just ended."""
        # `_has_written` covers a write that has begun and ended within this step.
        times = self._busy if self._writing or self._has_written else self._idle
        times.append(step_s)
        self._passed_s += step_s
        self._passed_steps += 1
        self._has_written = False

    def called(self, save: SaveId, now: float) -> None:
        """Record the start of a checkpoint."""
        self._writing[save] = now
        self._has_written = True

    def settled(self, save: SaveId, now: float, *, written: bool) -> None:
        """Record that a checkpoint is durable or has failed."""
        began = self._writing.get(save)
        if began is not None and written:
            self._durable = (*self._durable[1 - SAVES_REMEMBERED :], now - began)
            self._written_step = save.step
        self._writing.pop(save, None)

    def has_written_nothing_after(self, step: int) -> bool:
        """Whether no checkpoint is pending, and this round has completed none beyond `step`."""
        return not self._writing and self._written_step <= step

    @property
    def _step_s(self) -> float:
        """The mean counts too, because a few steps may take most of the time, such as those that collect rollouts."""
        return max(self._measurements.step_s, self._passed_s / max(self._passed_steps, 1))

    def _slowdown_s(self, durable_s: float, assumed_s: float = 0.0) -> float:
        """Return the training time that a write in the background costs."""
        if min(len(self._idle), len(self._busy)) < MIN_SAMPLES:
            return assumed_s
        busy_s = median(self._busy)
        # The share of a step that is lost during a write, for as long as the write lasts but at least one step.
        return max(1 - median(self._idle) / busy_s, 0.0) * max(durable_s, busy_s)

    # ---- scheduling -------------------------------------------------------------------------------------------

    def after(self, due: DueStep, now: float, ranks: int) -> DueStep:
        """Return the next step at which the ranks save or poll. Called when `due` is reached, before it is saved."""
        if due.saved:
            self._saved_at = due.step
        if self._writing:
            return DueStep(due.step + max((due.step - self._saved_at) // LOOKS, 1), saved=False)
        return self._next(due, now, ranks)

    def interval_before(self, due: DueStep) -> int:
        """Return the interval from which the work at risk follows, given the next due step."""
        return self.steps

    def _next(self, due: DueStep, now: float, ranks: int) -> DueStep:
        """Like `after`, when no earlier checkpoint is pending."""
        measured = self._measurements
        is_timed = bool(self._durable) and measured.stall_s(CopyKind.DURABLE) > 0
        # The first checkpoint is about to begin, and there is no interval until it has been timed.
        if due.saved and not is_timed:
            return DueStep(due.step + 1, saved=False)
        if not self._durable:
            return DueStep(due.step + self.steps)  # the first checkpoint failed, or the trainer did not save it
        durable_s = max(self._durable)
        cost = Cost(self._step_s, measured.stall_s(CopyKind.DURABLE, self._slowdown_s(durable_s)), durable_s)
        steps, why = next_interval(self.steps, cost, measured.rate, ranks, continuous=self._continuous)
        self.has_interval = True
        return self._adopt(due, now, steps, why)

    def _adopt(self, due: DueStep, now: float, steps: int, why: str | None) -> DueStep:
        self._passed_s = 0.0
        self._passed_steps = 0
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

    A new process inherits the cost of a copy, so that a restart does not begin with a copy in every step.
    """

    setting = "non_persistent_save_interval"
    first_steps = 1

    def __init__(self, measurements: Measurements, note: Note) -> None:
        super().__init__(measurements, note)
        self._is_measuring = False
        """Whether the writes wait until the delay of standby checkpoints is known."""

    @property
    def _knows_cost(self) -> bool:
        return self._measurements.stall_s(CopyKind.LOCAL) > 0

    def after(self, due: DueStep, now: float, ranks: int) -> DueStep:
        self._is_measuring = False
        if not self._knows_cost:  # also after a change of the world size or of the resilient function
            self.standby_steps = 1
            self.has_interval = False
        # The first interval of standby checkpoints does not wait for the first write, which may take many steps.
        if self.can_stand_by and self._knows_cost and not self.has_interval:
            intervals, _ = self._intervals(ranks)
            measuring_steps = self._measurements.steps_for_measuring(intervals.staged)
            self._is_measuring = measuring_steps is not None
            self.standby_steps = measuring_steps or intervals.staged
        return super().after(due, now, ranks)

    def interval_before(self, due: DueStep) -> int:
        """A round's first measurements and a pending write put the next checkpoint off beyond the interval."""
        return max(self.steps, due.step - self._saved_at)

    def _next(self, due: DueStep, now: float, ranks: int) -> DueStep:
        if not self._knows_cost or self._is_measuring or due.step == self._first_step:
            if self.can_stand_by and (self._knows_cost or not self.has_fixed_standbys):
                return DueStep(due.step + 1, saved=False)
            return self._adopt(due, now, self.steps, why=None)
        intervals, why = self._intervals(ranks)
        self.has_interval = True
        self.standby_steps = intervals.staged
        return self._adopt(due, now, intervals.written, why)

    def _intervals(self, ranks: int) -> tuple[LocalIntervals, str | None]:
        measured = self._measurements
        stall_s = measured.stall_s(CopyKind.LOCAL)
        assumed_s = min(WRITE_COPIES * stall_s, MOST_ASSUMED_S)
        durable_s = median(self._durable or [assumed_s])  # one slow write must not leave steps unsaved
        held_s = measured.stall_s(CopyKind.LOCAL, self._slowdown_s(durable_s, assumed_s))
        is_inherited = measured.is_inherited and not self.has_interval
        cost = replace(
            Cost(self._step_s, held_s, durable_s), replication_s=self.replication_s, is_inherited=is_inherited
        )
        self.least_steps = cost.least_steps
        copy_s = None
        if self.can_stand_by:
            copy_s = min(measured.stall_s(CopyKind.STANDBY) or stall_s, stall_s)
        return next_local_intervals(self.steps, cost, copy_s, measured.rate, ranks)
