"""Lines of perdure in a rank's own stderr, for what may not reach the log any more."""

import contextlib
import os

from ...protocol.host.text import clean


def say(text: str) -> None:
    """Write a line to stderr at once, without Python's buffers and locks."""
    with contextlib.suppress(OSError):
        os.write(2, f"perdure: {clean(text)}\n".encode())
