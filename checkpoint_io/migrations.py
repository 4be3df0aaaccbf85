"""Finds the checkpoints of earlier releases, which saved to other places or stored no training's ID.

Where such a job has saved follows from its run directory. Each segment of its history begins with its start time, which
is the attempt ID of its checkpoints, and its `save`. The run directories are expected next to this job's, as in
`./perdure-runs`. All functions block on the file system.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec

from ..protocol.host.limited_reads import limited_lines
from ..protocol.training import NO_ID, training_id_of
from .directory.training_file import has_checkpoints
from .format.names import DCP_METADATA, MANIFEST, local_save
from .storage.location import Location

SEGMENTS_READ = 2000
_HEADER_BYTES = 1 << 16
_HEADER_LAG_S = 0.25
"""How much later than the job's start its header may have been written."""
_COMMIT = b'"event":"checkpoint"'


Attribution = tuple[tuple[int, ...], tuple[int, ...]]
"""The attempt IDs of the jobs that saved here, and of those that saved elsewhere."""


class _Header(msgspec.Struct):
    """The part of a history's first record that matters here."""

    at: float
    settings: dict[str, str]


def attribute_attempt_ids(home: Path, node_directory: Path, run_dir: Path) -> Attribution:
    """Return the attempts that saved to `home`, and of those whose directory is another that still exists."""
    with suppress(OSError):  # without this evidence, only the checkpoints in the home count
        saves = filter(None, map(local_save, os.listdir(node_directory)))
        if any(training_id_of(save.attempt_id) == NO_ID for save in saves):
            return _attribute(home, run_dir)
    return (), ()


def _attribute(home: Path, run_dir: Path) -> Attribution:
    here = set[int]()
    elsewhere = set[int]()
    is_empty = not has_checkpoints(home)
    for segment, header in _headers(run_dir):
        attempt_ids = {int(header.at - _HEADER_LAG_S), int(header.at)}
        save = header.settings.get("save", "")
        if os.path.isdir(save) and os.path.samefile(save, home):
            if is_empty and _has_committed(segment):
                return (), ()  # the user has deleted that training
            here |= attempt_ids
        elif os.path.isdir(save):
            elsewhere |= attempt_ids
    return tuple(sorted(here - elsewhere)), tuple(sorted(elsewhere - here))  # two jobs may start in one second


def _headers(run_dir: Path) -> Iterator[tuple[Path, _Header]]:
    segments = set[Path]()
    for pattern in ("history/*.jsonl", "attempt-*/history/*.jsonl"):
        segments.update(run_dir.glob(pattern), islice(run_dir.parent.glob(f"*/{pattern}"), SEGMENTS_READ))
    for segment in segments:
        with suppress(OSError, msgspec.MsgspecError, ValueError), open(segment, "rb") as file:
            yield segment, msgspec.json.decode(file.readline(_HEADER_BYTES), type=_Header)


def _has_committed(segment: Path) -> bool:
    with open(segment, "rb") as file:
        return any(_COMMIT in line for line in limited_lines(file))


def misplaced_save(given: str, directory: Location) -> Location | None:
    """Return where the drop-in `save` has written up to 0.10.0, if only that place has a checkpoint.

    It let a `..` in the path `given` cancel a link. `directory` is where the path leads.
    """
    if os.pardir not in given.split(os.sep):
        return None
    former = Path(os.path.abspath(given))
    if former != directory and (former / MANIFEST).exists() and not (directory / DCP_METADATA).exists():
        return former
    return None
