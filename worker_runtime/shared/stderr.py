"""Writes perdure's messages to a rank's own stderr, for messages that may no longer reach the job's log."""

import contextlib
import os

from ...protocol.host.line_state import ends_mid_line
from ...protocol.host.text import clean

PREFIX = b"perdure: "

ROUTED_OUTPUT = "PERDURE_ROUTED_OUTPUT"
"""Set if ranks have their own log files or are hidden, so that a user may read the output of only one rank."""


def print_line(text: str) -> None:
    """Write a message to stderr on a line of its own, bypassing Python's buffers and locks."""
    with contextlib.suppress(OSError):
        os.write(2, (b"\n" if _may_be_mid_line() else b"") + PREFIX + f"{clean(text)}\n".encode())


def _may_be_mid_line() -> bool:
    """Whether a progress bar may have left the current line of stderr unfinished.

    Only a regular file can be checked. An agent removes the extra newline if the line was already finished.
    """
    with contextlib.suppress(OSError):
        if os.path.isfile("/proc/self/fd/2"):
            return ends_mid_line("/proc/self/fd/2")
    return "PERDURE_TOKEN" in os.environ or os.isatty(2)
