"""Finds the code that swallowed an interrupt, by comparing the stack at the raise with the current stack.

Each frame that has disappeared since the raise either propagated the exception, or caught it and returned. The culprit
is the innermost of them that was in a `try` whose `except` catches BaseException. Otherwise it is the innermost
surviving frame, unless that belongs to asyncio: an event loop stores a task's exception for the code that awaits it.
Frames are recorded by id and location, because a reference would keep their tensors alive.
"""

import dis
import os
import sysconfig
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, NamedTuple

from ..failure import name_of_frame

_EVENT_LOOP = os.path.join(sysconfig.get_path("stdlib"), "asyncio", "")


class FrameLocation(NamedTuple):
    """The location of one stack frame."""

    identity: int
    code: CodeType
    instruction: int
    place: str


def spots(frame: FrameType | None) -> list[FrameLocation]:
    """Return the locations of a frame and all its callers, innermost first."""
    found: list[FrameLocation] = []
    while frame is not None:
        found.append(FrameLocation(id(frame), frame.f_code, frame.f_lasti, name_of_frame(frame)))
        frame = frame.f_back
    return found


def swallower(then: list[FrameLocation], now: list[FrameLocation]) -> str:
    """Return the `file:line` that caught the exception raised at stack `then`, or an empty string if unknown."""
    there = {(spot.identity, spot.code) for spot in now}
    gone = list(takewhile(lambda spot: (spot.identity, spot.code) not in there, then))
    for spot in gone:
        if _catches(spot):
            return spot.place
    left = then[len(gone)] if len(gone) < len(then) else None
    return "" if left is None or left.code.co_filename.startswith(_EVENT_LOOP) else left.place


def _catches(spot: FrameLocation) -> bool:
    # Typeshed lacks `exception_entries`. If a later Python drops it, no `except` is found.
    bytecode: Any = dis.Bytecode(spot.code)
    instructions = {each.offset: each for each in bytecode}
    order = sorted(instructions)
    for entry in getattr(bytecode, "exception_entries", ()):
        if not entry.start <= spot.instruction < entry.end or instructions[entry.target].opname != "PUSH_EXC_INFO":
            continue
        handler = [instructions[offset] for offset in order if offset > entry.target][:12]
        if _takes_all(handler):
            return True
    return False


def _takes_all(handler: list[dis.Instruction]) -> bool:
    """Return whether `handler` begins with a bare `except`, or one that names BaseException or RoundInterrupted."""
    if handler[0].opname == "POP_TOP":
        return True
    until_match = list(takewhile(lambda each: each.opname != "CHECK_EXC_MATCH", handler))
    named = {each.argval for each in until_match if each.opname.startswith("LOAD_")}
    return len(until_match) < len(handler) and bool(named & {"BaseException", "RoundInterrupted"})
