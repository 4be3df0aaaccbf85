"""Watches a rank outside its resilient functions, while the script continues or the interpreter exits.

Either may take forever: an exit waits for non-daemon threads, for children such as a hung DataLoader worker, and for
`atexit` handlers. So the rank notifies the agent when the interpreter starts to exit, which starts `exit_timeout`, and
periodically reports the main thread's location.

The start of the exit is detected by a callback of `threading._shutdown`, the first step of the exit. If an earlier
callback blocks, the watcher thread detects it instead. Forked children are not watched.
"""

import _sitebuiltins
import os
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, cast

import msgspec

from ....protocol.host.text import and_more, clean
from ....protocol.messages.agent_rank import Exiting, StillRunning
from ....protocol.patching.patches import PERMANENT
from ...cpython.frames import callers
from ...shared import beat_page as beats
from ...shared.beat_page import BeatPage
from ...shared.sockets import borrowed_socket
from ...shared.threads import is_main_thread
from ..failure import exit_status, is_user_code

FIRST_LOOK_S = 1.0
"""The delay before the first report of the main thread's location. It doubles after each report."""
LONGEST_PAUSE_S = 5.0
"""The longest interval between two reports, from which the controller learns whether the script still advances."""
THREADS_SHOWN = 4
THREAD = "perdure-exit"


class _RequestedExit:
    """The exit code that the script has requested."""

    code: int | None = None
    pid = 0
    """The process that called `record_exit_codes`, or 0."""


def record_exit_codes() -> None:
    """Patch `sys.exit` and `exit` to record their code, which is otherwise lost if the exit hangs and is killed."""
    if _RequestedExit.pid:
        return
    _RequestedExit.pid = os.getpid()
    PERMANENT.intercept(sys, "exit", lambda call: _note(call.get(0, "status")))
    PERMANENT.intercept(_sitebuiltins.Quitter, "__call__", lambda call: _note(call.get(1, "code")))


def _note(code: object) -> None:
    if is_main_thread() and os.getpid() == _RequestedExit.pid:
        _RequestedExit.code = exit_status(SystemExit(code))


def at_exit(begins: Callable[[], None]) -> None:
    """Call `begins` when the interpreter starts to exit, before it waits for threads."""
    register = cast("Callable[..., None] | None", getattr(threading, "_register_atexit", None))
    if register is not None:
        with suppress(RuntimeError):  # the exit has already started
            register(begins)


class ExitWatch:
    """Watches a rank's process outside its resilient functions. Only the main thread calls `rest` and `resume`."""

    def __init__(self, socket_fd: int, page: BeatPage) -> None:
        self._fd = socket_fd
        self._page = page
        self._pid = os.getpid()
        self._reported = False
        self._changed = threading.Event()
        self._thread: threading.Thread | None = None
        at_exit(self.begins)

    def rest(self) -> None:
        """Stop watching for the process's exit, because a resilient function is starting."""
        thread = self._thread
        self._thread = None
        self._changed.set()
        if thread is not None and os.getpid() == self._pid:
            thread.join()

    def resume(self) -> None:
        """Watch for the process's exit again, after a resilient function has ended."""
        at_exit(self.begins)
        record_exit_codes()
        _RequestedExit.code = None
        self._changed.clear()
        self._thread = threading.Thread(target=self._watch, name=THREAD, daemon=True)
        with suppress(RuntimeError):  # the interpreter is exiting already, or out of threads
            self._thread.start()

    def begins(self) -> None:
        """Report to the agent, once, that the interpreter has started to exit."""
        if self._reported or os.getpid() != self._pid:
            return
        self._reported = True
        self._send(Exiting(self._code()))
        self._changed.set()
        if self._thread is None:  # no resilient function was called yet, so no thread reports the place
            self._send(describe_main_thread(exiting=True))

    def _code(self) -> int:
        """Return the expected exit code. The code of a direct `raise SystemExit` in the script is not visible here."""
        beat = self._page.read()
        if beat.dying == beats.EXITING:
            return beat.code
        error = getattr(sys, "last_exc", None)
        if isinstance(error, KeyboardInterrupt):
            return exit_status(error)
        if error is not None:
            return 1
        return _RequestedExit.code or 0

    def _watch(self) -> None:
        pause = FIRST_LOOK_S
        while True:
            if self._changed.wait(pause):
                self._changed.clear()
                pause = FIRST_LOOK_S
            if self._thread is not threading.current_thread():
                return
            if getattr(threading, "_SHUTTING_DOWN", False):
                self.begins()
            self._send(describe_main_thread(exiting=self._reported))
            pause = min(pause * 2, LONGEST_PAUSE_S)

    def _send(self, message: Exiting | StillRunning) -> None:
        # The agent may be gone, or may not read its messages.
        with suppress(OSError), borrowed_socket(self._fd) as end:
            end.send(msgspec.msgpack.encode(message), socket.MSG_DONTWAIT)


def describe_main_thread(*, exiting: bool) -> StillRunning:
    """Describe the main thread's location and, if `exiting`, the threads that the exit may be waiting for."""
    frames: dict[int, Any] = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
    main = frames.get(threading.main_thread().ident or 0)
    text = _place(main)
    is_in_user_code = main is not None and any(is_user_code(caller.f_code) for caller in callers(main))
    if not exiting:
        return StillRunning(text, is_in_user_code)
    awaited = [t for t in threading.enumerate() if not t.daemon and t is not threading.main_thread()]
    named = [f"{t.name} {_place(frames.get(t.ident or 0))}" for t in awaited[:THREADS_SHOWN]]
    if named:
        text += f"; threads: {and_more(named, len(awaited) - THREADS_SHOWN)}"
    return StillRunning(text, is_in_user_code or bool(named))


def _place(frame: FrameType | None) -> str:
    """Return the `file:line` of the innermost user frame and of the innermost frame overall."""
    if frame is None:
        return "outside of any Python code"
    innermost = _name(frame)
    user = next((caller for caller in callers(frame) if is_user_code(caller.f_code)), frame)
    return innermost if user is frame else f"{_name(user)}, in {innermost}"


def _name(frame: FrameType) -> str:
    directory, file = os.path.split(frame.f_code.co_filename)
    return clean(f"{os.path.join(os.path.basename(directory), file)}:{frame.f_lineno}")
