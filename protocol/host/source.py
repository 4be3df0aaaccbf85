"""Reads and parses Python source."""

import ast
import linecache
import warnings
from types import FrameType


def source_of_frame(frame: FrameType) -> str:
    return "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))


def parsed(source: str | bytes) -> ast.Module | None:
    """Return the syntax tree, or None if the source is invalid, as it may be after an edit."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source)
    except (SyntaxError, ValueError):
        return None
