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
- In `__del__`, garbage collector callbacks and the wait before a fork, where Python discards exceptions.
- In another signal's handler, which may itself have interrupted any of these places.
- In a trace or profile function, which Python uninstalls if it raises.
- In a `finally` block that was entered without an exception, which would not complete (see `finishes`).

No such list is complete, so a process must also prove that it still works (`collectives/fitness.py`).

Most of these places are recognized by the file or function name of a frame. Locks and `finally` need the bytecode, and
rely on three properties of CPython 3.11 and later:

1. The interpreter checks for signals only after a call, at the start of a function and at a backward jump. A signal
   handler therefore runs only there, or inside a blocking call that the signal has woken.
2. No opcode marks the start of a protected block. Instead, each code object has an *exception table*, which maps
   ranges of instructions to their handlers.
3. Instructions are two bytes each, and some are followed by CACHE entries. Offsets in this module are in bytes.

The analysis does not know which calls acquire locks, so it treats every call directly before a `try` as if it did. A
false alarm only delays the interrupt. This module gives the reason to wait, and `interrupt_delivery.py` decides how
long.
"""

import dis
import enum
import functools
import gc
import os
import selectors
import signal
import sys
import sysconfig
import threading
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from ....protocol.host.forking import wait_for_blocks
from ...collectives.backends import C10D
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
    os.path.join(os.path.dirname(os.path.dirname(__file__)), name)
    for name in ("interrupt.py", "interrupts/interrupt_delivery.py", "interrupts/interrupter.py")
)
"""The modules of the interrupt's signal handler, whose frames are not part of the code that it has interrupted."""

_IMPORT = "<frozen importlib._bootstrap>"
_CUDA = os.path.join("torch", "cuda", "__init__.py")
_ENTERS = frozenset({"__enter__", "__aenter__"})
_WHOLE = _ENTERS | {"__exit__", "__aexit__", "__del__"}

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

SCAN_LIMIT = 64
"""The maximum number of instructions to scan for a `try`, which normally follows the acquiring call closely."""


def hold(frame: FrameType | None, edge: CodeType, handlers: frozenset[CodeType] = frozenset()) -> HoldReason | None:
    """Return why an interrupt must be deferred, or None if `frame` is a safe point.

    Args:
        frame: The innermost frame of the interrupted code.
        edge: The code that called the training function. Its frame and its callers are ignored.
        handlers: The result of `codes_of_handlers`.
    """
    tracers = {_code_of(sys.gettrace()), _code_of(sys.getprofile())}
    lock = takes = _waits_for_try(frame, edge) or (frame is not None and frame.f_code.co_name in _ENTERS)
    # Library frames count only up to the innermost frame of user code. Otherwise a trainer that runs entirely under
    # `multiprocessing`, for example, would have no safe point.
    library = not _is_wait(frame)
    while frame is not None and frame.f_code is not edge:
        code = frame.f_code
        if code.co_filename == _IMPORT:
            return HoldReason.IMPORT
        if code.co_name == "_lazy_init" and code.co_filename.endswith(_CUDA):
            return HoldReason.INITIALIZATION
        if code is wait_for_blocks.__code__:
            return HoldReason.FORK
        library = library and not is_user_code(code)
        lock = lock or code.co_name in _WHOLE or code in handlers or code in tracers or (library and _has_locks(code))
        frame = frame.f_back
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
    name, asked = "", None
    while frame is not None and frame.f_code is not edge:
        if frame.f_code.co_filename == _IMPORT and frame.f_code.co_name == "_find_and_load":
            name, asked = str(frame.f_locals.get("name", "")), frame.f_back
        frame = frame.f_back
    return name, asked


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
        return any(start <= frame.f_lasti < end for start, end, _ in _tries(code))
    return code in _JOINS or code in _SELECTS


# ---- in a `finally` block -----------------------------------------------------------------------------------------


def finishes(frame: FrameType | None, edge: CodeType) -> bool:
    """Return whether any frame is in a `finally` block that was entered without an exception.

    `sys.exception` reveals the other cleanup blocks, but not these.
    """
    while frame is not None and frame.f_code is not edge:
        if frame.f_code.co_exceptiontable and _in_finally(frame.f_code, frame.f_lasti):
            return True
        frame = frame.f_back
    return False


@functools.lru_cache(maxsize=1024)
def _in_finally(code: CodeType, at: int) -> bool:
    """Return whether the instruction at offset `at` is in a `finally` block that was entered without an exception.

    No opcode marks such a block. But the compiler emits its body once for each way to reach it: falling through,
    `return`, `break`, and an exception. All copies have the same source position. So the instruction qualifies if it is
    not in an exception handler itself, but has a copy that is.
    """
    raw = code.co_code
    at = _begin(raw, at)
    places = list(code.co_positions())
    if at < 0 or places[at // 2][0] is None:
        return False
    copies = [2 * i for i, place in enumerate(places) if place == places[at // 2] and raw[2 * i] == raw[at]]
    return len(copies) > 1 and not _handles(code, at) and any(_handles(code, copy) for copy in copies)


def _handles(code: CodeType, at: int | None) -> bool:
    """Return whether the instruction at offset `at` is part of an exception handler in `code`.

    The exception table shows this indirectly. The compiler protects the body of each handler with a stub that restores
    the previous exception and begins with COPY. The handler of an ordinary `try` begins with PUSH_EXC_INFO. So follow
    the table outwards from `at` until it leads to such a stub, or ends.
    """
    raw, seen = code.co_code, set[int]()
    while at is not None and at not in seen:
        seen.add(at)
        at = _handler_of(code, at)
        if at is None or dis.opname[raw[at]] == "COPY":
            return at is not None
        if dis.opname[raw[at]] == "PUSH_EXC_INFO":
            # An ordinary `try`. Skip the stub of its own handler, and continue with what encloses the statement.
            at = _handler_of(code, at)
    return False


def _handler_of(code: CodeType, at: int) -> int | None:
    """Return the offset of the handler for an exception raised at offset `at`, or None if `code` has none."""
    return next((target for start, end, target in _tries(code) if start <= at < end), None)


# ---- between a call and a `try` -----------------------------------------------------------------------------------


def _waits_for_try(frame: FrameType | None, edge: CodeType) -> bool:
    """Return whether `frame` is at a call after which a `try` or `with` begins before the next signal check.

    If the frame returns first, its caller is examined in the same way. That covers wrappers which end in `return
    self._lock.acquire()`.
    """
    while frame is not None and frame.f_code is not edge:
        found = _next_of(frame.f_code, frame.f_lasti)
        if found is not _Next.RETURN:
            return found is _Next.TRY
        frame = frame.f_back
    return False


class _Next(enum.Enum):
    """What follows a call before the interpreter's next signal check."""

    TRY = enum.auto()
    RETURN = enum.auto()
    OTHER = enum.auto()


@functools.lru_cache(maxsize=256)
def _tries(code: CodeType) -> tuple[tuple[int, int, int], ...]:
    """Return the exception table of `code` as (start, end, handler) offsets."""
    # Typeshed lacks `exception_entries`. If a later Python drops it, no block is found and `compatibility.py` warns.
    entries: Any = getattr(dis.Bytecode(code), "exception_entries", ())
    return tuple((entry.start, entry.end, entry.target) for entry in entries)


@functools.lru_cache(maxsize=256)
def _next_of(code: CodeType, at: int) -> _Next:
    raw = code.co_code
    at = _begin(raw, at)
    if at < 0 or not _is_call(dis.opname[raw[at]]):
        return _Next.OTHER
    # Follow both sides of every branch after the call, as in `if lock.acquire(timeout=1): try: ...`. Each path ends at
    # its first signal check or return. Only blocks that do not already contain the call count.
    begins = [(start, end) for start, end, _ in _tries(code) if not start <= at < end]
    todo, seen, found = [_after(raw, at)], set[int](), _Next.OTHER
    while todo and len(seen) < SCAN_LIMIT:
        offset, argument = todo.pop(), 0
        while offset < len(raw) and offset not in seen and len(seen) < SCAN_LIMIT:
            seen.add(offset)
            if any(start <= offset < end for start, end in begins):
                return _Next.TRY
            name = dis.opname[raw[offset]]
            argument = argument << 8 | raw[offset + 1]
            following = _after(raw, offset)
            if name.startswith("RETURN_"):
                found = _Next.RETURN
            if _looks_for_signals(name) or name.startswith(("RETURN_", "RAISE", "RERAISE")):
                break
            if "JUMP" in name:
                # A forward jump, counted in instructions. Backward jumps have ended the path above.
                todo.append(following + 2 * argument)
                if name == "JUMP_FORWARD":
                    break
            offset, argument = following, argument if name == "EXTENDED_ARG" else 0
    return found


def _begin(raw: bytes, at: int) -> int:
    """Return the offset of a frame's current instruction. During a Python call, `f_lasti` may point at its caches."""
    while at > 0 and dis.opname[raw[at]] == "CACHE":
        at -= 2
    return at


def _is_call(name: str) -> bool:
    # BEFORE_WITH is not included. No signal check follows it, so a handler that runs there precedes the acquisition.
    return name.startswith(("CALL", "PRECALL")) and not name.startswith("CALL_INTRINSIC")


def _looks_for_signals(name: str) -> bool:
    return _is_call(name) or "BACKWARD" in name or name in _STOPS


_STOPS = frozenset({"RESUME", "SEND", "YIELD_VALUE", "FOR_ITER"})


def _after(raw: bytes, at: int) -> int:
    """Return the offset of the next instruction. In Python 3.11, PRECALL and CALL together count as one."""
    split = dis.opname[raw[at]] == "PRECALL"
    at += 2
    while at < len(raw) and dis.opname[raw[at]] == "CACHE":
        at += 2
    return _after(raw, at) if split and at < len(raw) else at
