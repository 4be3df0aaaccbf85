"""Polling with a deadline, which a signal ends at a point where cleaning up is safe."""

import signal
import time
from collections.abc import Callable

from ..early_signals import hold

POLL_S = 0.1


class SelftestInterrupted(Exception):
    """A signal has asked the self-test to end."""

    def __init__(self, number: int) -> None:
        super().__init__(f"interrupted by {signal.Signals(number).name}")
        self.number = number


class SelftestAborted(Exception):
    """The self-test cannot continue. The message gives the reason."""


class Waiter:
    """Polls until a termination signal arrives. Signals only set a flag, so a second cannot disturb the clean-up."""

    def __init__(self) -> None:
        self._signals = hold()

    def until[T](self, poll: Callable[[], T | None], within_s: float, *, interruptible: bool = True) -> T | None:
        """Return the first result of `poll` that is not None, or None after `within_s`. Raises SelftestInterrupted."""
        deadline = time.monotonic() + within_s
        while True:
            if self._signals and interruptible:
                raise SelftestInterrupted(self._signals[0])
            if (result := poll()) is not None or time.monotonic() > deadline:
                return result
            time.sleep(POLL_S)
