"""Where an interrupt may be raised in the main thread, and where it must wait: read from the stack.

The interpreter looks for signals after a call, at the beginning of a function and at the end of a loop's body. At some
of these places no code could clean up after an exception:

- within an import: torch and others cannot be imported again after an import that was cut short;
- between the call that takes a lock and the `try` or `with` that releases it: the lock would stay taken for ever;
- in the standard library's code around its own locks and child processes (`logging`, `queue`, `subprocess`), and in
  torch's data loader, whose lists must agree with its workers;
- in `__enter__`, after which `__exit__` would not be called, and in `__exit__`, which would not be completed;
- in `__del__` and in what the garbage collector calls, where the interpreter drops exceptions;
- in the handler of another signal, which may have come at any of these places, and in a trace or profile function,
  which Python removes if it raises;
- in a `finally` block that was reached without an exception: it would not be completed (see `finishes`).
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

from ...protocol.host.forking import wait_for_blocks
from .failure import is_user_code


class HoldReason(enum.Enum):
    """Why an interrupt has to wait."""

    FORK = "a fork"
    """It waits for a thread of ours, within a limit; Python would drop the interrupt there, and fork at once."""
    IMPORT = "an import"
    LOCK = "code that may have just taken a lock"
    TAKES_LOCK = "a call that may take a lock"
    """Nobody can tell from the stack whether it still waits for the lock, or has it."""


_IMPORT = "<frozen importlib._bootstrap>"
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
"""contextlib's frame below a function that a context manager decorates: it lasts as long as that function."""

SCAN_LIMIT = 64
"""Instructions that are looked at in search of a `try`: there are few between it and the call that takes the lock."""


def hold(frame: FrameType | None, edge: CodeType, handlers: frozenset[CodeType] = frozenset()) -> HoldReason | None:
    """Why an interrupt at `frame`, the innermost one, has to wait; None if it need not.

    edge: the code that has called the training function: its frame and those below do not count
    handlers: the result of `codes_of_handlers`
    """
    tracers = {_code_of(sys.gettrace()), _code_of(sys.getprofile())}
    lock = takes = _waits_for_try(frame, edge) or (frame is not None and frame.f_code.co_name in _ENTERS)
    library = not _is_wait(frame)
    while frame is not None and frame.f_code is not edge:
        code = frame.f_code
        if code.co_filename == _IMPORT:
            return HoldReason.IMPORT
        if code is wait_for_blocks.__code__:
            return HoldReason.FORK
        library = library and not is_user_code(code)
        lock = lock or code.co_name in _WHOLE or code in handlers or code in tracers or (library and _has_locks(code))
        frame = frame.f_back
    if takes:
        return HoldReason.TAKES_LOCK
    return HoldReason.LOCK if lock else None


def imported(frame: FrameType | None, edge: CodeType) -> tuple[str, FrameType | None]:
    """Name of the module that is being imported at `frame`, and the frame with the import statement."""
    name, asked = "", None
    while frame is not None and frame.f_code is not edge:
        if frame.f_code.co_filename == _IMPORT and frame.f_code.co_name == "_find_and_load":
            name, asked = str(frame.f_locals.get("name", "")), frame.f_back
        frame = frame.f_back
    return name, asked


# `signal.getsignal` tries to make an enum of each answer, and every restart would wait for that.
_handler_of_signal: Callable[[int], object] = sys.modules["_signal"].getsignal


def codes_of_handlers() -> frozenset[CodeType]:
    """The code of all signal handlers but perdure's own, and of what the garbage collector calls."""
    handlers = filter(callable, map(_handler_of_signal, range(1, signal.NSIG)))
    codes = {_code_of(each) for each in (*handlers, *gc.callbacks)}
    return frozenset(code for code in codes if code is not None and code.co_filename not in (__file__, _INTERRUPT))


def _code_of(function: object) -> CodeType | None:
    return getattr(getattr(function, "__func__", function), "__code__", None)


_INTERRUPT = os.path.join(os.path.dirname(__file__), "interrupt.py")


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
    """Whether this frame of the standard library waits in such a way that an exception does no harm."""
    if frame is None:
        return False
    code = frame.f_code
    if code is threading.Condition.wait.__code__:
        return any(start <= frame.f_lasti < end for start, end, _ in _tries(code))
    return code in _JOINS or code in _SELECTS


# ---- in a `finally` block -----------------------------------------------------------------------------------------


def finishes(frame: FrameType | None, edge: CodeType) -> bool:
    """Whether a `finally` block is at work without an exception, so that `sys.exception` does not show it."""
    while frame is not None and frame.f_code is not edge:
        if frame.f_code.co_exceptiontable and _in_finally(frame.f_code, frame.f_lasti):
            return True
        frame = frame.f_back
    return False


@functools.lru_cache(maxsize=1024)
def _in_finally(code: CodeType, at: int) -> bool:
    """Whether the instruction is in a `finally` block. Such a block is compiled once for each way that leads to it: all
    copies have the same place in the source, and one of them handles exceptions."""
    raw = code.co_code
    at = _begin(raw, at)
    places = list(code.co_positions())
    if at < 0 or places[at // 2][0] is None:
        return False
    copies = [2 * i for i, place in enumerate(places) if place == places[at // 2] and raw[2 * i] == raw[at]]
    return len(copies) > 1 and not _handles(code, at) and any(_handles(code, copy) for copy in copies)


def _handles(code: CodeType, at: int | None) -> bool:
    """Whether an exception is being handled at this instruction, in this code."""
    raw, seen = code.co_code, set[int]()
    while at is not None and at not in seen:
        seen.add(at)
        at = _handler_of(code, at)
        if at is None or dis.opname[raw[at]] == "COPY":
            # The handler of an exception that is raised in a handler begins with a COPY.
            return at is not None
        if dis.opname[raw[at]] == "PUSH_EXC_INFO":
            # The instruction is in a `try`. Look on from its handler, which is where the whole `try` statement is.
            at = _handler_of(code, at)
    return False


def _handler_of(code: CodeType, at: int) -> int | None:
    """The handler of an exception that is raised at this instruction; None if the code has none."""
    return next((target for start, end, target in _tries(code) if start <= at < end), None)


# ---- between a call and a `try` -----------------------------------------------------------------------------------


def _waits_for_try(frame: FrameType | None, edge: CodeType) -> bool:
    """Whether the innermost frame is at a call, and a `try` or `with` begins before the interpreter looks for signals
    again; in that frame, or in its caller if the frame returns before."""
    while frame is not None and frame.f_code is not edge:
        found = _next_of(frame.f_code, frame.f_lasti)
        if found is not _Next.RETURN:
            return found is _Next.TRY
        frame = frame.f_back
    return False


class _Next(enum.Enum):
    """What follows a call before the interpreter looks for signals again."""

    TRY = enum.auto()
    RETURN = enum.auto()
    OTHER = enum.auto()


@functools.lru_cache(maxsize=256)
def _tries(code: CodeType) -> tuple[tuple[int, int, int], ...]:
    """Start, end and handler of each `try` and `with` block of `code`, in bytes."""
    # Typeshed does not know `exception_entries`. In a later Python without them no block is found.
    entries: Any = getattr(dis.Bytecode(code), "exception_entries", ())
    return tuple((entry.start, entry.end, entry.target) for entry in entries)


@functools.lru_cache(maxsize=256)
def _next_of(code: CodeType, at: int) -> _Next:
    raw = code.co_code
    at = _begin(raw, at)
    if at < 0 or not _is_call(dis.opname[raw[at]]):
        return _Next.OTHER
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
                todo.append(following + 2 * argument)
                if name == "JUMP_FORWARD":
                    break
            offset, argument = following, argument if name == "EXTENDED_ARG" else 0
    return found


def _begin(raw: bytes, at: int) -> int:
    """The instruction at which a frame is: in a call of another frame, `at` is behind that instruction."""
    while at > 0 and dis.opname[raw[at]] == "CACHE":
        at -= 2
    return at


def _is_call(name: str) -> bool:
    # Not BEFORE_WITH, after which the interpreter does not look for signals: one found there came before the lock.
    return name.startswith(("CALL", "PRECALL")) and not name.startswith("CALL_INTRINSIC")


def _looks_for_signals(name: str) -> bool:
    return _is_call(name) or "BACKWARD" in name or name in _STOPS


_STOPS = frozenset({"RESUME", "SEND", "YIELD_VALUE", "FOR_ITER"})


def _after(raw: bytes, at: int) -> int:
    """The instruction that follows the one at `at`. In Python 3.11 a call is two instructions, PRECALL and CALL."""
    split = dis.opname[raw[at]] == "PRECALL"
    at += 2
    while at < len(raw) and dis.opname[raw[at]] == "CACHE":
        at += 2
    return _after(raw, at) if split and at < len(raw) else at
