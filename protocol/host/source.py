"""Reads the source of a running frame."""

import ast
import linecache
import warnings
from types import FrameType


def parsed_source(frame: FrameType) -> ast.Module | None:
    """Return the syntax tree of the frame's file, or None if an edit has made the file invalid since it was loaded."""
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source)
    except (SyntaxError, ValueError):
        return None
