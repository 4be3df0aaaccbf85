"""The signals that end a job, before the command's event loop listens for them."""

import os
import signal
from collections.abc import Callable

from ..protocol.exit_codes import code_of_signal
from ..protocol.host.signals import WARNINGS, ending_signals

before_end: set[Callable[[], object]] = set()
"""What a command wants done first when a signal ends it at once. It must take a second at most."""


def end_at_once() -> None:
    """While nothing has been started: let these signals end the process, with the job's exit code and no traceback."""

    def end(number: int, _frame: object) -> None:
        for tidy in before_end:
            tidy()
        os._exit(code_of_signal(number))

    for number in (*ending_signals(), *WARNINGS):
        signal.signal(number, end)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # an agent starts its controller with it blocked


def hold() -> list[int]:
    """Before anything is started: keep these signals for the event loop. Each one that comes is added to the list."""
    held: list[int] = []
    for number in (*ending_signals(), *WARNINGS):
        signal.signal(number, lambda number, _frame: held.append(number))
    return held
