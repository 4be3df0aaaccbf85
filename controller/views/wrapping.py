"""Wraps the lines of `perdure inspect`, but never within a path or a command, which a user may copy."""

import re
import shutil
import textwrap

PIPE_WIDTH = 120
NARROWEST_TEXT = 30

_COMMAND = re.compile(r"`[^`]*`|(?:(?<=: )|(?<=; see ))perdure (?:drain|inspect) .*")
"""Matches a command in backticks, and those with which the views end a line."""
_KEPT_SPACE = "\0"


def screen_width() -> int:
    """Return the value of COLUMNS, or else the terminal's width, or else PIPE_WIDTH."""
    return shutil.get_terminal_size((PIPE_WIDTH, 0)).columns


def wrap(text: str, width: int) -> list[str]:
    """Divide a printable text into at least one line. A path or a command that is too long exceeds the width."""
    protected = _COMMAND.sub(lambda command: command[0].replace(" ", _KEPT_SPACE), text)
    lines = textwrap.wrap(protected, max(width, NARROWEST_TEXT), break_long_words=False, break_on_hyphens=False)
    return [line.replace(_KEPT_SPACE, " ") for line in lines] or [""]


def wrap_after(line: str, indent: int, width: int) -> list[str]:
    """Wrap the part of `line` after its first `indent` characters, and indent the further lines to that column."""
    if len(line) <= width:
        return [line]
    first, *rest = wrap(line[indent:], width - indent)
    return [line[:indent] + first, *(" " * indent + each for each in rest)]
