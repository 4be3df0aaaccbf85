"""Makes all ranks stage the same steps as standby checkpoints, and finds out when all have a new one. No IO.

Each rank derives an interval from its own `Measurements`, and the longest one counts. The ranks exchange their `Status`
in a collective, which is normally the vote before each update. All decisions depend only on its maxima.

A training's first steps are all staged, until their cost is known. Later rounds and attempts inherit that measurement.

A local tier with an automatic interval replaces that interval by its *wish*, which is a part of that status. The wish
counts from the latest copy of any kind. If that copy is lost, the next step is staged in its place.
"""

from enum import IntEnum, auto
from typing import NamedTuple

LONGEST_DELAY_STEPS = 100
"""The most steps between two looks at buffers that are not ready."""


class HookEffect(IntEnum):
    """What the user's hooks for saving do to the training. The highest value of any rank counts."""

    NONE = 0
    UNKNOWN = auto()
    """They have not run yet."""
    CHANGES_PARAMETER = auto()


class WriteState(IntEnum):
    """The outcome of a checkpoint for the local tier alone. The highest value of any rank counts."""

    DONE = 0
    PENDING = auto()
    LOST = auto()
    """It was skipped, or its write has failed."""


class Status(NamedTuple):
    """One rank's numbers, or their maxima over all ranks.

    tried_step: The latest step that was to be copied, for a checkpoint of any kind.
    lacks_it: 1 if that copy was skipped or has failed.
    is_copying: 1 if that is not known yet.
    is_unready: 1 if no staging buffer can take another step now.
    lacks_memory: 1 if that is because only one buffer fits.
    steps: The wanted interval.
    stall_us: The cost of a standby checkpoint; 0 until it is measured.
    is_measuring: 1 if that cost, and so `steps`, is provisional.
    local_steps: The interval that the local tier wants, or 0 for none. Only rank 0 reports one.
    local_write: The `WriteState` of `Agreement.written_step`.
    hook_effect: A `HookEffect`.
    has_failed: 1 if an unforeseen error ends the standby checkpoints. The other numbers then mean nothing.
    """

    tried_step: int
    lacks_it: int = 0
    is_copying: int = 0
    is_unready: int = 0
    lacks_memory: int = 0
    steps: int = 1
    stall_us: int = 0
    is_measuring: int = 0
    local_steps: int = 0
    local_write: int = 0
    hook_effect: int = 0
    has_failed: int = 0


class Agreement:
    """What all ranks of a round know alike.

    Attributes:
        maxima: The latest maxima of all ranks' `Status`.
        tried_step: See `Status`. At first, the step after which the round has begun.
        failures: How many of the latest copies were incomplete.
        written_step: The latest copy, if it is being written to the local tier alone.
    """

    def __init__(self, step: int) -> None:
        self.maxima = Status(step)
        self.tried_step = step
        self.failures = 0
        self.written_step: int | None = None
        self._reviewed_step = step
        self._retry_step = step
        self._copied_step: int | None = None
        """The step from which the local tier's wish counts, or None if the next step is wanted."""

    @property
    def awaits_review(self) -> bool:
        """Whether it is still unknown if all ranks have `tried_step`."""
        return self._reviewed_step < self.tried_step

    def has_elapsed(self, step: int, interval: int | str) -> bool:
        """Whether the interval is over at `step`."""
        if isinstance(interval, int):
            return step // interval > self.tried_step // interval
        steps = self.maxima.steps
        if self.failures == 1:  # one retry, so that a passing obstacle does not double the work at risk
            steps = 1
        return step >= max(self.tried_step + steps, self._retry_step)

    def is_due(self, step: int, interval: int | str) -> bool:
        if interval == "auto" and (self.awaits_review or self.maxima.is_unready):
            return False
        return self.has_elapsed(step, interval)

    def is_wished(self, step: int) -> bool:
        """Whether the local tier's interval of standby checkpoints is over at `step`."""
        if not self.maxima.local_steps:
            return False
        return self._copied_step is None or step >= self._copied_step + self.maxima.local_steps

    def needs_wish(self, step: int) -> bool:
        """Whether the local tier's wish is unknown or due, or the outcome of the latest copy is unknown."""
        if self.awaits_review or self.written_step is not None:
            return True
        return not self.maxima.local_steps or self.is_wished(step)

    def note_copy(self, step: int, *, is_written_locally: bool = False) -> None:
        """Note that all ranks copy `step`, for a checkpoint of any kind."""
        self._copied_step = step
        self.written_step = None
        if is_written_locally:
            self.written_step = step

    def adopt(self, step: int, maxima: Status) -> bool:
        """Take the maxima of `step`. Return whether they conclude the review of `tried_step`."""
        self.maxima = maxima
        self.tried_step = maxima.tried_step
        is_reviewed = self.awaits_review and not maxima.is_copying
        if is_reviewed:
            self._reviewed_step = self.tried_step
            if maxima.lacks_it:
                self.failures += 1
            else:
                self.failures = 0
        if maxima.local_write == WriteState.LOST or (is_reviewed and self.failures == 1):
            self._copied_step = None
        if maxima.local_write != WriteState.PENDING:
            self.written_step = None
        if maxima.is_unready and self.has_elapsed(step, "auto"):
            overdue = max(step - self.tried_step - maxima.steps, 0)
            self._retry_step = step + min(1 + overdue // 4, LONGEST_DELAY_STEPS)
        return is_reviewed
