"""Finds the code that swallowed an interrupt, by comparing the stack at the raise with the current stack.

Each frame that has disappeared since the raise either propagated the exception, or caught it and returned. The culprit
is the innermost of them, or the innermost surviving frame, that was in a `try` whose `except` catches BaseException.

Any other block, such as that of a `with`, is only a suspect, because destructors, callbacks and native code also
discard exceptions. It is named if it loses two interrupts in a row. Frames of asyncio are never named: an event loop
stores a task's exception for the code that awaits it.

An interrupt that still exists may be on its way out. Python hides it from the code that it runs while it unwinds a
frame, such as the end of a loop's generator.

Frames are recorded by id and location, because a reference would keep their tensors alive.
"""

import os
import sysconfig
import weakref
from itertools import dropwhile, takewhile
from types import CodeType, FrameType
from typing import NamedTuple

from ....protocol.user_code import OURS
from ...cpython.frames import callers
from ...cpython.handlers import catches_interrupt, handler_of
from ..failure import name_of_frame

_EVENT_LOOP = os.path.join(sysconfig.get_path("stdlib"), "asyncio", "")


class FrameLocation(NamedTuple):
    """The location of one stack frame."""

    identity: int
    code: CodeType
    instruction: int
    place: str


def _spots(frame: FrameType | None) -> list[FrameLocation]:
    """Return the locations of a frame and all its callers, innermost first."""
    return [
        FrameLocation(id(caller), caller.f_code, caller.f_lasti, name_of_frame(caller)) for caller in callers(frame)
    ]


class SwallowSearch:
    """Follows the interrupts that the signal handler raises in one call of the training function."""

    def __init__(self) -> None:
        self._raised_from: list[FrameLocation] = []
        """The stack at the latest raise, until it has been examined."""
        self._oldest: weakref.ref[BaseException] | None = None
        """The oldest interrupt that existed at the latest raise."""
        self._suspect = ""

    @property
    def may_be_propagating(self) -> bool:
        return self._oldest is not None and self._oldest() is not None

    def note_raise(self, interrupt: BaseException, frame: FrameType | None) -> None:
        # The interrupt may begin in one of perdure's audit hooks, whose next call has the same ID.
        self._raised_from = list(dropwhile(lambda spot: spot.code.co_filename.startswith(OURS), _spots(frame)))
        if not self.may_be_propagating:
            self._oldest = weakref.ref(interrupt)

    def swallower(self, frame: FrameType | None) -> str:
        """Return the `file:line` that has caught the latest interrupt, or an empty string if that is unknown."""
        then = self._raised_from
        if not then:
            return ""
        self._raised_from = []
        there = {(spot.identity, spot.code) for spot in _spots(frame)}
        gone = list(takewhile(lambda spot: (spot.identity, spot.code) not in there, then))
        for spot in then[: len(gone) + 1]:
            if _may_be_named(spot) and catches_interrupt(spot.code, spot.instruction):
                return spot.place

        earlier_suspect = self._suspect
        self._suspect = _innermost_block(then)
        return self._suspect if self._suspect == earlier_suspect else ""


def _innermost_block(stack: list[FrameLocation]) -> str:
    """Return the place of the innermost `except` that catches an interrupt, or else of any `try` or `with`."""
    blocks = [spot for spot in stack if _may_be_named(spot) and handler_of(spot.code, spot.instruction) is not None]
    catching = [spot for spot in blocks if catches_interrupt(spot.code, spot.instruction)]
    return next((spot.place for spot in catching or blocks), "")


def _may_be_named(spot: FrameLocation) -> bool:
    return not spot.code.co_filename.startswith((_EVENT_LOOP, *OURS))
