"""Finds the code that swallowed an interrupt, by comparing the stack at the raise with the current stack.

Each frame that has disappeared since the raise either propagated the exception, or caught it and returned. The culprit
is the innermost of them that was in a `try` whose `except` catches BaseException. Otherwise it is the innermost
surviving frame, unless that belongs to asyncio: an event loop stores a task's exception for the code that awaits it.
Frames are recorded by id and location, because a reference would keep their tensors alive.
"""

import os
import sysconfig
from itertools import dropwhile, takewhile
from types import CodeType, FrameType
from typing import NamedTuple

from ....protocol.user_code import OURS
from ...cpython.frames import callers
from ...cpython.handlers import catches_interrupt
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
    return [
        FrameLocation(id(caller), caller.f_code, caller.f_lasti, name_of_frame(caller)) for caller in callers(frame)
    ]


def swallower(then: list[FrameLocation], now: list[FrameLocation]) -> str:
    """Return the `file:line` that caught the exception raised at stack `then`, or an empty string if unknown."""
    # The interrupt may begin in one of perdure's audit hooks, whose next call has the same ID.
    then = list(dropwhile(lambda spot: spot.code.co_filename.startswith(OURS), then))
    there = {(spot.identity, spot.code) for spot in now}
    gone = list(takewhile(lambda spot: (spot.identity, spot.code) not in there, then))
    for spot in gone:
        if catches_interrupt(spot.code, spot.instruction):
            return spot.place
    left = then[len(gone)] if len(gone) < len(then) else None
    return "" if left is None or left.code.co_filename.startswith(_EVENT_LOOP) else left.place
