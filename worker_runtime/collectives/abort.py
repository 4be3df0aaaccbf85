"""Aborts the communicators of one round, so that no thread waits in a collective any more.

The user's steps come first, then every backend that has an abort (see `backends`), together with gloo and the store,
since an abort may wait for a thread that waits for the store. All of it runs once: in the runtime thread or a thread of
its own after an interrupt, in the main thread after a failure of the function.
"""

import threading
from collections.abc import Callable, Sequence
from time import monotonic

from .backends import BackendAborts, backends
from .deadlines import StepDeadlines
from .gloo import GlooConnections
from .gloo_waits import LostWaits

MEANWHILE_S = 0.1
"""The interval at which `bounded` calls `meanwhile`."""
STEP_LIMIT_S = 10.0
"""After so long the next step runs; the late one goes on in its thread."""

Hook = Callable[[], object]
Note = Callable[[str, str], None]


def name_of(hook: object) -> str:
    return getattr(hook, "__qualname__", None) or type(hook).__qualname__


def bounded(
    hook: Hook, limit_s: float, what: str, meanwhile: Hook | None = None, afterwards: Hook | None = None
) -> object:
    """Call `hook` in a thread of its own, and wait for it for at most `limit_s` seconds.

    what: the hook's name in the error and of the thread
    meanwhile: called every MEANWHILE_S while `hook` runs
    afterwards: called in the same thread when `hook` has ended, and not waited for
    Returns what `hook` returns. Raises what it raises, or TimeoutError.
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
    """The abort of one round."""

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
        """Whether there are only sockets to shut down, so that `run` returns at once and needs no thread of its own."""
        return not self._steps and not backends()

    def run(self) -> None:
        """Run the steps, once; a second call waits for the first one. Raises nothing."""
        with self._lock:
            if self._done:
                return
            began = monotonic()
            for step in self._steps:
                self._attempt(step)
            with self._deadlines.step("the abort of its communicators"):
                self._break_off()
                self._backends.wait(self._deadlines.backstop_s)
            self._deadlines.aborted = True
            self.seconds = monotonic() - began
            self._done = True

    def again(self) -> None:
        """Repeat the steps that never block: a connection may have been opened since. Waits that gloo has forgotten
        are rare, and are looked for only here. Raises nothing."""
        self._break_off()
        try:
            self._waits.end()
        except Exception as error:
            self._note("error", f"abort of gloo's waits failed: {type(error).__name__}: {error}")

    def _break_off(self) -> None:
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
