"""A rank's report that it has stopped in a debugger, or has left it."""

from enum import IntEnum

import msgspec


class DebuggerState(IntEnum):
    """What a debugger does to a rank's process."""

    NONE = 0
    """The program runs."""
    AT_PROMPT = 1
    """The debugger waits for its user, or carries out a command such as `p`."""
    QUIT = 2
    """The user has quit the debugger, or its input has ended at a breakpoint."""


class Debugging(msgspec.Struct, frozen=True, tag="debugging"):
    """The state of the rank's debugger has changed."""

    state: DebuggerState
