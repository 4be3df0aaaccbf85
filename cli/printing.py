"""Prints to a reader that may exit early."""

import os
import sys
from collections.abc import Callable, Iterable


def print_lines(lines: Iterable[str], *, write: Callable[[str], object] = print) -> bool:
    """Print `lines`, and return False if the reader, such as `head`, has exited."""
    try:
        for line in lines:
            write(line)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or Python's final flush would fail
        return False
    return True
