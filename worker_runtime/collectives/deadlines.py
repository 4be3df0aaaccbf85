"""Deadlines for the steps of an in-process recovery, which the agent enforces by replacing the process.

The rank cannot enforce them itself: a step may block while it holds the GIL, and so may the interpreter's exit. A
process that uses a GPU reports each step before it begins. Any other process leaves that to `flush`, which the runtime
thread calls a few times a second, so that a recovery of milliseconds sends no message.
"""

import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from time import monotonic

from ...protocol.messages.agent_rank import Recovering
from .backends import backends
from .devices import uses_cuda

NO_STEP = Recovering("")
BACKSTOP_MARGIN_S = 5.0


class StepDeadlines:
    """Deadlines for the steps of an in-process recovery, which the agent enforces. Any thread may call any method."""

    def __init__(self, send: Callable[[Recovering], None], limit_s: float) -> None:
        """`limit_s` is the setting `recovery_timeout`."""
        self.backstop_s = limit_s + BACKSTOP_MARGIN_S
        """How long the rank itself waits for a step. The agent normally acts before that."""
        self.aborted = False
        """Whether the abort has run, including the user's hooks."""
        self._send = send
        self._lock = threading.Lock()
        self._began: dict[str, float] = {}
        """When each open step began, the oldest first."""
        self._reported = ""

    @contextmanager
    def step(self, what: str) -> Generator[None]:
        """Run a block under `recovery_timeout`. `what` names it in the log, as in "the abort of its communicators"."""
        self.begin(what)
        if uses_cuda() or backends():
            self.flush()
        try:
            yield
        finally:
            self.end(what)

    def begin(self, what: str) -> None:
        """Start the deadline of a recovery step, unless it is running already."""
        with self._lock:
            self._began.setdefault(what, monotonic())

    def end(self, what: str) -> None:
        with self._lock:
            self._began.pop(what, None)
            was_reported = what == self._reported
        if was_reported:
            self.flush()

    def fail(self, why: str) -> None:
        """Report that the recovery has failed, so that the agent replaces this process now."""
        self._send(Recovering(why, failed=True))

    def flush(self) -> None:
        """Report the oldest unfinished recovery step to the agent, if that has changed."""
        with self._lock:
            what = next(iter(self._began), "")
            if what != self._reported:
                self._reported = what
                self._send(Recovering(what, monotonic() - self._began[what]) if what else NO_STEP)
