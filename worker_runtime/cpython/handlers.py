"""Reads from the bytecode how a frame relates to its `try`, `with` and `finally` blocks, for interrupts.

This relies on three properties of CPython:

1. The interpreter checks for signals only after a call, at the start of a function and at a backward jump. A signal
   handler therefore runs only there, or inside a blocking call that the signal has woken.
2. No opcode marks the start of a protected block. Instead, each code object has an *exception table*, which maps
   ranges of instructions to their handlers.
3. Instructions are two bytes each, and some are followed by CACHE entries. Offsets in this module are in bytes.
"""

import dis
import enum
import functools
from itertools import takewhile
from types import CodeType, FrameType

from .bytecode import edges_of, exception_table, flow_of, instruction_start, opname_at, reached
from .frames import callers


def finishes(frame: FrameType | None, edge: CodeType) -> bool:
    """Return whether any frame is in a `finally` block that was entered without an exception.

    `sys.exception` reveals the other cleanup blocks, but not these.
    """
    with_handlers = (caller for caller in callers(frame, edge) if caller.f_code.co_exceptiontable)
    return any(_in_finally(caller.f_code, caller.f_lasti) for caller in with_handlers)


@functools.lru_cache(maxsize=1024)
def _in_finally(code: CodeType, at: int) -> bool:
    """Return whether the instruction at offset `at` is in a `finally` block that was entered without an exception.

    No opcode marks such a block. But the compiler emits its body once for each way to reach it: falling through,
    `return`, `break`, and an exception. All copies have the same source position. So the instruction qualifies if it is
    not in an exception handler itself, but has a copy that is.
    """
    raw = code.co_code
    at = instruction_start(code, at)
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
    seen = set[int]()
    while at is not None and at not in seen:
        seen.add(at)
        at = handler_of(code, at)
        if at is None or opname_at(code, at) == "COPY":
            return at is not None
        if opname_at(code, at) == "PUSH_EXC_INFO":
            # An ordinary `try`. Skip the stub of its own handler, and continue with what encloses the statement.
            at = handler_of(code, at)
    return False


def handler_of(code: CodeType, at: int) -> int | None:
    """Return the offset of the handler for an exception raised at offset `at`, or None if `code` has none."""
    return next((entry.target for entry in exception_table(code) if entry.start <= at < entry.end), None)


def waits_for_try(frame: FrameType | None, edge: CodeType) -> bool:
    """Return whether `frame` is at a call after which a `try` or `with` begins before the next signal check.

    If the frame returns first, its caller is examined in the same way. That covers wrappers which end in `return
    self._lock.acquire()`.
    """
    for caller in callers(frame, edge):
        found = _next_of(caller.f_code, caller.f_lasti)
        if found is not _Next.RETURN:
            return found is _Next.TRY
    return False


class _Next(enum.Enum):
    """What follows a call before the interpreter's next signal check."""

    TRY = enum.auto()
    RETURN = enum.auto()
    OTHER = enum.auto()


@functools.lru_cache(maxsize=256)
def _next_of(code: CodeType, at: int) -> _Next:
    at = instruction_start(code, at)
    if at < 0 or not _is_call(opname_at(code, at)):
        return _Next.OTHER
    names = {offset: node.instruction.opname for offset, node in flow_of(code).items()}
    edges = edges_of(code)
    # Follow both sides of every branch after the call, as in `if lock.acquire(timeout=1): try: ...`. Each path ends at
    # its first signal check or return.
    unchecked = reached(edges[at], edges, {offset for offset in names if not _looks_for_signals(names[offset])})
    ahead = {target for offset in (at, *unchecked) for target in edges[offset]}
    for entry in exception_table(code):
        block = range(entry.start, entry.end)
        if at not in block and ahead.intersection(block):
            return _Next.TRY
    if any(names[offset].startswith("RETURN_") for offset in ahead):
        return _Next.RETURN
    return _Next.OTHER


def _is_call(name: str) -> bool:
    # BEFORE_WITH is not included. No signal check follows it, so a handler that runs there precedes the acquisition.
    return name.startswith("CALL") and not name.startswith("CALL_INTRINSIC")


def _looks_for_signals(name: str) -> bool:
    return _is_call(name) or "BACKWARD" in name or name in _STOPS


_STOPS = frozenset({"RESUME", "SEND", "YIELD_VALUE", "FOR_ITER"})


def catches_interrupt(code: CodeType, at: int) -> bool:
    """Return whether the innermost `try` around offset `at` has an `except` that catches `RoundInterrupted`."""
    target = handler_of(code, at)
    if target is None:
        return False
    first, *handler = (instruction for instruction in dis.get_instructions(code) if instruction.offset >= target)
    return first.opname == "PUSH_EXC_INFO" and _takes_all(handler[:12])


def _takes_all(handler: list[dis.Instruction]) -> bool:
    """Return whether `handler` begins with a bare `except`, or one that names BaseException or RoundInterrupted."""
    if handler[0].opname == "POP_TOP":
        return True
    until_match = list(takewhile(lambda each: each.opname != "CHECK_EXC_MATCH", handler))
    named = {each.argval for each in until_match if each.opname.startswith("LOAD_")}
    return len(until_match) < len(handler) and bool(named & {"BaseException", "RoundInterrupted"})
