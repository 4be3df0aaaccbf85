"""The controller's monotonic clock, which excludes time during which the controller was suspended.

Otherwise every deadline would expire when a suspended controller (SIGSTOP, a paused virtual machine) resumes, although
no agent was late.
"""

import time

LAG_LIMIT_S = 2.0
"""A longer lag in the event loop means that the process was suspended. The loop's own work takes milliseconds."""


class Clock:
    """The time source for all decisions. Call `exclude_suspension` after every wait and after the work between
    waits."""

    def __init__(self) -> None:
        self._suspended_s = 0.0
        self.checked_at = self.now()
        """The time of the last `exclude_suspension`. Unlike `now()`, it cannot include a suspension that followed."""

    def now(self) -> float:
        return time.monotonic() - self._suspended_s

    def exclude_suspension(self, expected: float) -> float:
        """If over LAG_LIMIT_S passed since `expected`, take that time off the clock. Return those seconds, or 0.0."""
        self.checked_at = self.now()
        lag = self.checked_at - expected
        if lag <= LAG_LIMIT_S:
            return 0.0
        self._suspended_s += lag
        self.checked_at = expected
        return lag
