"""Aborts the communicators of one round, so that no thread stays blocked in a collective.

The user's abort hooks run first. Then the backends (see `backends.py`) are aborted together with gloo and the store,
because a backend's abort may wait for a thread that is waiting for the store. The abort runs once per round: in the
runtime thread or a separate thread after an interrupt, or in the main thread after the function has failed.
"""

import threading
from collections.abc import Callable, Sequence
from time import monotonic

from .backends import BackendAborts, backends
from .deadlines import StepDeadlines
from .gloo import GlooConnections
from .gloo_waits import LostWaits
from .peer_aborts import delay_abort

MEANWHILE_S = 0.1
"""The interval at which `bounded` calls `meanwhile`."""
STEP_LIMIT_S = 10.0
"""The timeout of one abort hook. A late hook keeps running in its thread while the next one starts."""

Hook = Callable[[], object]
Note = Callable[[str, str], None]


def name_of(hook: object) -> str:
    return getattr(hook, "__qualname__", None) or type(hook).__qualname__


def bounded(
    hook: Hook, limit_s: float, what: str, meanwhile: Hook | None = None, afterwards: Hook | None = None
) -> object:
    """Call `hook` in a separate thread, and return its result or raise its exception.

    Args:
        what: The name of the hook, for the thread and the error message.
        meanwhile: Called every MEANWHILE_S while `hook` is running.
        afterwards: Called in the hook's thread after `hook`, without being waited for.

    Raises:
        TimeoutError: If `hook` has not finished in time. It keeps running.
    """
    result: list[object] = []
    error: list[BaseException] = []
    ended = threading.Event()

    def run() -> None:
        try:
            result.append(hook())
        except BaseException as raised:
            error.append(raised)
        ended.set()
        if afterwards:
            afterwards()

    threading.Thread(target=run, name=f"perdure-{what}", daemon=True).start()
    deadline = monotonic() + limit_s
    while not ended.wait(min(MEANWHILE_S, limit_s) if meanwhile else limit_s) and monotonic() < deadline:
        if meanwhile:
            meanwhile()
    if error:
        raise error[0]
    if not result:
        raise TimeoutError(f"{what} did not finish within {limit_s:g} s")
    return result[0]


class RoundAbort:
    def __init__(
        self, steps: Sequence[Hook], connections: GlooConnections, note: Note, deadlines: StepDeadlines | None = None
    ) -> None:
        self._steps = steps
        self._connections = connections
        self._waits = LostWaits()
        self._backends = BackendAborts(lambda text: self._fail(f"abort: {text}"))
        self._deadlines = deadlines or StepDeadlines(lambda message: None, STEP_LIMIT_S)
        self._note = note
        self._lock = threading.Lock()
        self._done = False
        self.seconds = 0.0

    @property
    def quick(self) -> bool:
        """Whether the abort only has sockets to shut down, so that `run` returns at once and needs no extra thread."""
        return not self._steps and not backends()

    @property
    def has_ended_waits(self) -> bool:
        """Whether a gloo collective may have returned incomplete data without an error; see `gloo_waits.py`."""
        return self._waits.has_ended_any

    def run(self) -> None:
        """Abort the round's communicators, once. A concurrent call waits for the first one. Never raises."""
        with self._lock:
            if self._done:
                return
            began = monotonic()
            delay_abort()
            for step in self._steps:
                self._attempt(step)
            with self._deadlines.step("the abort of its communicators"):
                self._start_aborts()
                self._backends.wait(self._deadlines.backstop_s)
            self._deadlines.aborted = True
            self.seconds = monotonic() - began
            self._done = True

    def again(self) -> None:
        """Repeat the abort's non-blocking steps for newly opened connections. Also ends gloo's lost waits,
        which are too rare to look for in `run`. Never raises."""
        self._start_aborts()
        try:
            self._waits.end()
        except Exception as error:
            self._note("error", f"abort of gloo's waits failed: {type(error).__name__}: {error}")

    def _start_aborts(self) -> None:
        try:
            self._backends.begin()
        except Exception as error:
            self._fail(f"abort of communicators failed: {type(error).__name__}: {error}")
        try:
            self._connections.shut_down()
        except Exception as error:
            self._note("error", f"abort of gloo failed: {type(error).__name__}: {error}")

    def _fail(self, text: str) -> None:
        self._note("error", text)
        self._deadlines.fail("the abort of its communicators failed")

    def _attempt(self, step: Hook) -> None:
        name = f"abort step {name_of(step)}"
        try:
            bounded(step, STEP_LIMIT_S, name)
        except BaseException as error:
            self._note("error", f"{name} failed: {type(error).__name__}: {error}")
