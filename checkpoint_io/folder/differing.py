"""Names that ranks of one world have with different contents: `save_index` finds them in the sidecars.

- What every rank wrote for itself is *kept*: in a world of the same size each rank gets its own back.
- What ranks have shared out, each trusting that all have the same, is *lost* but for what its writer had. Whoever
  publishes writes such names into a file beside the saves, where the ranks' writer processes see them: from then on
  each rank writes its own.
"""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from ...protocol.host.files import sync_folder, write_atomic
from ..format.names import DIFFERING

_NAMES_TOLD = 5
_LIMIT = 10_000


def note_differing(save_dir: Path, names: Iterable[str]) -> None:
    """Have each rank write these for itself from now on. Raises OSError."""
    known = set(read_differing(save_dir))
    if more := set(names) - known:
        data = msgspec.json.encode(sorted(known | more)[:_LIMIT])
        write_atomic(save_dir / DIFFERING, data)
        sync_folder(save_dir)


def read_differing(save_dir: Path) -> list[str]:
    """Raises OSError, but not if there is no such file. One that is damaged says nothing."""
    try:
        data = (save_dir / DIFFERING).read_bytes()
    except FileNotFoundError:
        return []
    try:
        return msgspec.json.decode(data, type=list[str])
    except msgspec.DecodeError:
        return []


def differing_lines(kept: Sequence[str], lost: Sequence[str]) -> list[tuple[str, str]]:
    """Level and text, for the log."""
    lines: list[tuple[str, str]] = []
    if kept:
        lines.append(("info", f"not the same on all ranks, and kept for each: {named(kept)}"))
    if lost:
        text = f"not the same on all ranks, and only one rank's was saved: {named(lost)}; kept for each from now on"
        lines.append(("warning", text))
    return lines


def named(names: Sequence[str]) -> str:
    """For a line of the log."""
    shown = ", ".join(json.dumps(name) for name in names[:_NAMES_TOLD])
    more = len(names) - _NAMES_TOLD
    return f"{shown} and {more} more" if more > 0 else shown
