"""Tables and colour for terminals, and plain text for pipes and under NO_COLOR.

Every cell goes through `literal`, so neither rich's markup nor a control character in the user's text has any effect.
"""

import os
import re
from collections.abc import Iterable
from typing import TextIO

from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from ...protocol.host.text import shortened
from ..log.lines import one_line
from ..model.types import SEVERITY, HealthState, Incident, JobModel
from .words import date_and_time

PIPE_WIDTH = 1000
"""Lines in a pipe are not wrapped, so that `grep` finds them."""
CAUSE_WIDTH = 160

_COLOURS = ("green", "yellow", "red")
_BEFORE_THE_REASON = re.compile(
    r"NCCL error in: \S+, "
    r"| \(run with NCCL_DEBUG=\w+ for details\)"
    r"|, NCCL version [\d.]+"
    r"|Did you run some cuda functions [^?]*\? "
)
"""Matches torch's fixed phrases that would push the reason of a CUDA or NCCL error out of its cell."""


def console_for(stream: TextIO) -> Console:
    is_terminal = stream.isatty()
    has_colour = is_terminal and not os.environ.get("NO_COLOR")
    return Console(
        file=stream,
        force_terminal=is_terminal,
        color_system="auto" if has_colour else None,
        width=None if is_terminal else PIPE_WIDTH,
        markup=False,
        emoji=False,
        highlight=False,
    )


def render(console: Console, content: RenderableType) -> list[str]:
    """Return the lines that `console` would print, without the spaces that pad a table's last column."""
    with console.capture() as capture:
        console.print(content, crop=False)
    return [line.rstrip() for line in capture.get().splitlines()]


def literal(text: str, style: str = "") -> Text:
    return Text(one_line(text), style=style)


def unwrapped(text: str, style: str = "") -> Text:
    """Return a line that only the terminal wraps, so that a command in it can be copied."""
    return Text(one_line(text), style=style, no_wrap=True, overflow="ignore")


def state_style(state: HealthState) -> str:
    return f"bold {_COLOURS[SEVERITY[state]]}"


def table(headers: Iterable[str], rows: Iterable[Iterable[str]], *, is_cut: bool = False) -> Table:
    """Return a table without borders. With `is_cut`, the last column is cut at the screen's edge instead of wrapped."""
    result = Table(box=None, pad_edge=False, header_style="bold")
    headers = list(headers)
    cells = [[literal(cell) for cell in row] for row in rows]
    for header in headers:
        result.add_column(header, overflow="fold")
    for row in cells:
        row[-1].no_wrap = is_cut
        row[-1].overflow = "ellipsis" if is_cut else "fold"
        result.add_row(*row)
    for place, column in enumerate(result.columns):
        # Only the widest columns wrap, so that times and costs stay on one line.
        is_short = max((row[place].cell_len for row in cells), default=0) <= 24
        column.no_wrap = is_short or (is_cut and place < len(headers) - 1)
    return result


def labelled(rows: Iterable[tuple[str, str]]) -> Table:
    """Return an indented list of labels and values."""
    result = Table.grid(padding=(0, 2))
    result.add_column(style="dim", no_wrap=True)
    result.add_column(overflow="fold")
    for label, value in rows:
        result.add_row(literal(f"  {label}"), literal(value))
    return result


def incident_time(model: JobModel, incident: Incident) -> str:
    """Return when an incident began, with the date only if that is not the model's current one."""
    stamp = date_and_time(incident.began)
    return stamp[11:] if stamp[:10] == date_and_time(model.now)[:10] else stamp[5:16]


def incident_cause(incident: Incident) -> str:
    rank = "" if incident.rank is None else f"rank {incident.rank}: "
    summary = _BEFORE_THE_REASON.sub("", incident.summary)
    return rank + shortened(summary, CAUSE_WIDTH)
