"""Decides from the main thread's stack whether it is safe to raise an interrupt there.

An exception from a signal handler can appear where no ordinary exception could. Even this correct code is exposed:

    lock.acquire()
    # An exception here leaves the lock held forever.
    try:
        ...
    finally:
        lock.release()

After Ctrl-C that rarely matters, because the process exits. A rank runs further rounds, and one leaked `logging` lock
would hang them all. So an interrupt is deferred at these places:

- In an import, or in CUDA's lazy initialization. Neither can be repeated after it was left halfway.
- While torch coalesces operations, as in `batch_isend_irecv`. torch would not close the NCCL group that it has opened.
- Between a call that may acquire a lock and the `try` or `with` that releases it.
- In standard library code that manages locks or child processes (`logging`, `queue`, `subprocess`), and in torch's
  DataLoader, whose bookkeeping must match its workers. User code that these call is safe again.
- In `__enter__`, because `__exit__` would not be called, and in `__exit__`, which would not complete.
- In a function that is marked with `runs_whole`, because it has the role of one of these two.
- In `__del__`, garbage collector callbacks and the wait before a fork, where Python discards exceptions.
- In another signal's handler, which may itself have interrupted any of these places.
- In a trace or profile function, which Python uninstalls if it raises.
- In a `finally` block that was entered without an exception, which would not complete.

No such list is complete, so a process must also prove that it still works (`rank/reuse/fitness.py`).

Most of these places are recognized by the file or function name of a frame. Locks and `finally` need the bytecode
(`cpython/handlers.py`).

The analysis does not know which calls acquire locks, so it treats every call directly before a `try` as if it did. A
false alarm only delays the interrupt. This module gives the reason to wait, and `interrupt_delivery.py` decides how
long.
"""

import enum
import gc
import os
import selectors
import signal
import sys
import sysconfig
import threading
from collections.abc import Callable
from types import CodeType, FrameType

from ....protocol.host.forking import wait_for_blocks
from ...collectives.backends import C10D
from ...cpython.frames import callers
from ...cpython.handlers import handler_of, waits_for_try
from ..failure import is_user_code


class HoldReason(enum.Enum):
    """Why an interrupt must be deferred. The values appear in the log."""

    FORK = "a fork"
    """A bounded wait for one of perdure's threads. Python would discard the interrupt there and fork immediately."""
    IMPORT = "an import"
    INITIALIZATION = "the initialization of CUDA"
    COALESCING = "a batch of collectives or messages"
    LOCK = "code that may have just taken a lock"
    TAKES_LOCK = "a call that may take a lock"
    """The stack does not show whether the call is still waiting for the lock or has acquired it."""


OPTIONAL_INTERNALS = ("_lazy_init",)

INTERRUPT_FILES = frozenset(
    os.path.join(os.path.dirname(__file__), name)
    for name in ("interrupt.py", "interrupt_delivery.py", "interrupter.py")
)
"""The modules of the interrupt's signal handler, whose frames are not part of the code that it has interrupted."""

_IMPORT = "<frozen importlib._bootstrap>"
_CUDA = os.path.join("torch", "cuda", "__init__.py")
_ENTERS = frozenset({"__enter__", "__aenter__"})
_WHOLE = _ENTERS | {"__exit__", "__aexit__", "__del__"}
_MARKED_WHOLE: set[CodeType] = set()

_LIBRARY = os.path.join(sysconfig.get_path("stdlib"), "")
_WITH_LOCKS = tuple(
    _LIBRARY + name.replace("/", os.sep)
    for name in (
        "logging/",
        "threading.py",
        "queue.py",
        "warnings.py",
        "_py_warnings.py",  # where `warnings` is from Python 3.14 on
        "weakref.py",
        "_weakrefset.py",
        "contextlib.py",
        "subprocess.py",
        "multiprocessing/",
        "concurrent/futures/",
    )
)
_DATA_LOADER = f"{os.sep}torch{os.sep}utils{os.sep}data{os.sep}"
_DECORATED = "inner"
"""contextlib's wrapper around a function that a context manager decorates. It is exempt, because it stays on the stack
for the whole call."""


def runs_whole[Function: Callable[..., object]](function: Function) -> Function:
    """Mark a function in which the signal handler defers an interrupt. The function itself may still raise one."""
    _MARKED_WHOLE.add(function.__code__)
    return function


def hold(frame: FrameType | None, edge: CodeType, handlers: frozenset[CodeType] = frozenset()) -> HoldReason | None:
    """Return why an interrupt must be deferred, or None if `frame` is a safe point.

    Args:
        frame: The innermost frame of the interrupted code.
        edge: The code that called the training function. Its frame and its callers are ignored.
        handlers: The result of `codes_of_handlers`.
    """
    tracers = {_code_of(sys.gettrace()), _code_of(sys.getprofile())}
    lock = takes = waits_for_try(frame, edge) or (frame is not None and frame.f_code.co_name in _ENTERS)
    # Library frames count only up to the innermost frame of user code. Otherwise a trainer that runs entirely under
    # `multiprocessing`, for example, would have no safe point.
    library = not _is_wait(frame)
    for caller in callers(frame, edge):
        code = caller.f_code
        if code.co_filename == _IMPORT:
            return HoldReason.IMPORT
        if code.co_name == "_lazy_init" and code.co_filename.endswith(_CUDA):
            return HoldReason.INITIALIZATION
        if code is wait_for_blocks.__code__:
            return HoldReason.FORK
        library = library and not is_user_code(code)
        is_whole = code.co_name in _WHOLE or code in _MARKED_WHOLE
        lock = lock or is_whole or code in handlers or code in tracers or (library and _has_locks(code))
    if _coalesces():
        return HoldReason.COALESCING
    if takes:
        return HoldReason.TAKES_LOCK
    return HoldReason.LOCK if lock else None


def _coalesces() -> bool:
    """Return whether a block of torch's `_coalescing_manager` is open. Its `__enter__` and `__exit__` are held too."""
    world = getattr(sys.modules.get(C10D), "_world", None)
    return bool(getattr(world, "pg_coalesce_state", None))


def imported(frame: FrameType | None, edge: CodeType) -> tuple[str, FrameType | None]:
    """Return the name of the outermost module being imported at `frame`, and the frame with its import statement."""
    for caller in reversed(list(callers(frame, edge))):
        if caller.f_code.co_filename == _IMPORT and caller.f_code.co_name == "_find_and_load":
            return str(caller.f_locals.get("name", "")), caller.f_back
    return "", None


# `signal.getsignal` tries to convert each result to an enum, which would slow down every restart.
_handler_of_signal: Callable[[int], object] = sys.modules["_signal"].getsignal


def codes_of_handlers() -> frozenset[CodeType]:
    """Return the code objects of garbage collector callbacks and of all signal handlers except the interrupt's."""
    handlers = filter(callable, map(_handler_of_signal, range(1, signal.NSIG)))
    codes = {_code_of(each) for each in (*handlers, *gc.callbacks)}
    return frozenset(code for code in codes if code is not None and code.co_filename not in INTERRUPT_FILES)


def _code_of(function: object) -> CodeType | None:
    return getattr(getattr(function, "__func__", function), "__code__", None)


def _has_locks(code: CodeType) -> bool:
    file = code.co_filename
    if code.co_name == _DECORATED and file.endswith("contextlib.py"):
        return False
    return file.startswith(_WITH_LOCKS) or _DATA_LOADER in file


_JOINS = frozenset(
    each.__code__
    for each in (threading.Thread.join, getattr(threading.Thread, "_wait_for_tstate_lock", None))
    if each is not None
)
_SELECTS = frozenset({kind.select.__code__ for kind in (selectors.SelectSelector, selectors.PollSelector)})


def _is_wait(frame: FrameType | None) -> bool:
    """Return whether `frame` is a standard library wait that an exception leaves in a consistent state.

    These are `Thread.join`, `select`, and the `try` block of `Condition.wait`, whose `finally` reacquires the lock.
    """
    if frame is None:
        return False
    code = frame.f_code
    if code is threading.Condition.wait.__code__:
        return handler_of(code, frame.f_lasti) is not None
    return code in _JOINS or code in _SELECTS
