"""The *side files* of a training: the small files that it keeps in `save`, beside its checkpoints.

`SIDE_FILES` lists them all. Those on which an exact resume depends also have a copy inside each durable checkpoint, so
that any copy of its directory is whole:

- The ranks' initial generators are known before a checkpoint is written, so its commit packs them into zip archives.
  A rank reads only its own archive, which has the files of `RANKS_PER_ARCHIVE` ranks.
- The changes that follow a save may become known before or after the commit. So the committing process and the rank
  both call `mirror_changes`, each after its own write. At least one of them then sees what the other has written.

Checkpoints of earlier releases have no such copies, and depend on the files beside them.
"""

import enum
import io
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from ...protocol.checkpoints import SaveId
from ...protocol.frameworks import FIRST_TRAINING, RECORD
from ...protocol.host.threads import InlineFallbackExecutor
from ..storage.location import Location, storage

INITIAL_RANDOM = ".perdure-random"
CHANGES = ".perdure-changes"
RUN_VALUES = ".perdure-run"
STEP_RECORDS = ".perdure-steps"
DIVERGENCE = ".perdure-diverged-{}.json"

RANKS_PER_ARCHIVE = 64
THREADS = 16
"""Some of the directories have a file for each rank."""

_RANK_FILE = re.compile(r"function(\d+)-rank(\d+)\.json")
_ARCHIVE = re.compile(r"initial-random-v1-\d+\.zip")
_OWN_CHANGES = re.compile(r"changes-\d+\.json")
_MIRROR_ATTEMPTS = 5
"""A rank rewrites the changes of one checkpoint only a few times."""


NamedFiles = Iterator[tuple[str, bytes]]
"""Yields the name and the content of each file."""


class Scope(enum.Enum):
    """What a side file describes, and so where it follows."""

    CHECKPOINT = enum.auto()
    """A resume depends on it. It is also inside each checkpoint, and follows `perdure set save=...`."""
    TRAINING = enum.auto()
    """It follows `perdure set save=...`. A copy of a checkpoint begins a training of its own, and does not get it."""
    DIRECTORY = enum.auto()
    """It stays where it is. `perdure checkpoints copy` takes only the signing key along."""


class SideFile(NamedTuple):
    """A file, or a directory of JSON files. `name` may have placeholders in angle brackets."""

    name: str
    scope: Scope
    purpose: str


SIDE_FILES = (
    SideFile(INITIAL_RANDOM, Scope.CHECKPOINT, "the generators with which each rank first entered the function"),
    SideFile(CHANGES, Scope.CHECKPOINT, "what a loop of your own has changed after a save"),
    SideFile(RUN_VALUES, Scope.TRAINING, "the training's output directories, tracker IDs and first checksums"),
    SideFile(STEP_RECORDS, Scope.TRAINING, "the records of the steps that follow each checkpoint"),
    SideFile(FIRST_TRAINING, Scope.TRAINING, "marks the end of a script's first training"),
    SideFile(RECORD.format("<function>"), Scope.DIRECTORY, "lists a framework's own checkpoints"),
    SideFile(DIVERGENCE.format("<function>"), Scope.DIRECTORY, "protects a framework's last good checkpoints"),
    SideFile(".perdure-training.json", Scope.DIRECTORY, "the training's attempts and rollbacks"),
    SideFile(".perdure-key-<user>", Scope.DIRECTORY, "the signing key, if any value needs one"),
    SideFile(".gitignore", Scope.DIRECTORY, "keeps that key out of a repository"),
    SideFile(".perdure-owner-<job>-<agent>", Scope.DIRECTORY, "claims of the owning job"),
    SideFile(".perdure-fence-v1-<controller>", Scope.DIRECTORY, "stops the commits of an older controller"),
)


def rank_file(root: Location, directory: str, function: int, rank: int) -> Location:
    """Return a rank's file in a side directory, such as `CHANGES`, of the checkpoint directory `root`."""
    return root / directory / _rank_file_name(function, rank)


def _rank_file_name(function: int, rank: int) -> str:
    return f"function{function}-rank{rank}.json"


def _ranks_with_file(root: Location, directory: str, function: int) -> list[int]:
    matches = map(_RANK_FILE.fullmatch, names_in(root / directory))
    return sorted(int(match[2]) for match in matches if match and int(match[1]) == function)


def is_side_file_copy(name: str) -> bool:
    """Whether a file in a checkpoint is one of the copies that this module writes there."""
    return bool(_ARCHIVE.fullmatch(name) or _OWN_CHANGES.fullmatch(name))


def names_in(directory: Location) -> list[str]:
    """Return the entries of a directory, which may be missing. Raises OSError."""
    try:
        return storage(directory).names()
    except (FileNotFoundError, NotADirectoryError):
        return []


def _read_if_present(path: Location) -> bytes | None:
    try:
        return storage(path).read_limited()
    except (FileNotFoundError, NotADirectoryError):
        return None


# ---- the initial generators -------------------------------------------------------------------------------------


def initial_random_archive(checkpoint: Location, rank: int) -> Location:
    """Return the archive with the initial generators of `rank`, in the directory with a checkpoint's files."""
    return checkpoint / _archive_name(rank)


def _archive_name(rank: int) -> str:
    return f"initial-random-v1-{rank // RANKS_PER_ARCHIVE}.zip"


def pack_initial_random(root: Location, function: int) -> NamedFiles:
    """Yield the name and content of each archive, which depend only on the side files in `root`. Raises OSError."""
    with InlineFallbackExecutor(THREADS) as readers:
        for name, paths in _members_by_archive(root, function).items():
            yield name, _packed(paths, readers)


def write_initial_random(root: Location, function: int, checkpoint: Location) -> None:
    """Write those archives into a checkpoint. A commit waits for this, so several are made at once. Raises OSError."""

    def write(name: str, paths: list[Location]) -> None:
        storage(checkpoint / name).write(_packed(paths, readers))

    with InlineFallbackExecutor(THREADS) as readers, InlineFallbackExecutor(THREADS) as writers:
        members = _members_by_archive(root, function)
        list(writers.map(write, members, members.values()))


def _members_by_archive(root: Location, function: int) -> dict[str, list[Location]]:
    members: dict[str, list[Location]] = {}
    for rank in _ranks_with_file(root, INITIAL_RANDOM, function):
        members.setdefault(_archive_name(rank), []).append(rank_file(root, INITIAL_RANDOM, function, rank))
    return members


def _packed(paths: list[Location], readers: InlineFallbackExecutor) -> bytes:
    reads = {path.name: readers.submit(storage(path).read_limited) for path in paths}
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, read in reads.items():
            archive.writestr(zipfile.ZipInfo(name), read.result(), zipfile.ZIP_DEFLATED, compresslevel=1)
    return buffer.getvalue()


def unpack_initial_random(archive: Location, function: int, rank: int) -> bytes | None:
    """Return a rank's file from an archive, or None if either is missing. Raises OSError, ValueError."""
    content = _read_if_present(archive)
    if content is None:
        return None
    return _unzipped(content).get(_rank_file_name(function, rank))


def _unzipped(content: bytes) -> dict[str, bytes]:
    """Return all files of an archive, so that a damaged name cannot pass for a missing file. Raises ValueError."""
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            return {name: archive.read(name) for name in archive.namelist()}
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError) as error:
        raise ValueError(str(error)) from error


# ---- the changes that follow a save -----------------------------------------------------------------------------


class _Changes(msgspec.Struct):
    """The outline of a file of `worker_runtime/own_loop/skipped_changes.py`."""

    format: int
    checkpoints: list[tuple[SaveId, list[Any]]]


def own_changes_file(checkpoint: Location, rank: int) -> Location:
    """Return a rank's list of changes, in the directory with a checkpoint's files."""
    return checkpoint / _own_changes_name(rank)


def _own_changes_name(rank: int) -> str:
    return f"changes-{rank}.json"


def _changes_after(save: SaveId, side_file: Location) -> bytes | None:
    """Return a rank's side file reduced to one checkpoint, or None if it lists nothing. Raises OSError, ValueError."""
    content = _read_if_present(side_file)
    if content is None:
        return None
    try:
        changes = msgspec.json.decode(content, type=_Changes)
    except msgspec.DecodeError as error:
        raise ValueError(f"{side_file} is damaged: {error}") from None
    changes.checkpoints = [entry for entry in changes.checkpoints if entry[0] == save]
    if not changes.checkpoints:
        return None
    return msgspec.json.encode(changes)


def mirror_changes(side_file: Location, save: SaveId, own_file: Location) -> None:
    """Make the `own_changes_file` of a committed checkpoint agree with a side file. Raises OSError, ValueError."""
    for _ in range(_MIRROR_ATTEMPTS):  # another process may write an older version meanwhile
        changes = _changes_after(save, side_file)
        if changes == _read_if_present(own_file):
            return
        if changes is None:
            storage(own_file).remove()
        else:
            storage(own_file).write(changes)


def mirror_all_changes(root: Location, function: int, save: SaveId, checkpoint: Location) -> None:
    """Call `mirror_changes` for all ranks that have a side file in `root`."""
    with InlineFallbackExecutor(THREADS) as threads:
        tasks = [
            threads.submit(
                mirror_changes, rank_file(root, CHANGES, function, rank), save, own_changes_file(checkpoint, rank)
            )
            for rank in _ranks_with_file(root, CHANGES, function)
        ]
        for task in tasks:
            task.result()


# ---- copying ----------------------------------------------------------------------------------------------------


def files_for_copy(root: Location, function: int, save: SaveId, checkpoint: Location) -> NamedFiles:
    """Yield the side files that belong inside a copy of a checkpoint of `root`. Raises OSError, ValueError.

    They are those inside the checkpoint. One of an earlier release has none, and its copy gets those beside it.
    """
    names = names_in(checkpoint)
    archives = list(filter(_ARCHIVE.fullmatch, names))
    for name in archives:
        yield name, _intact_archive(checkpoint / name)
    if not archives:
        yield from pack_initial_random(root, function)
    own_changes = set(filter(_OWN_CHANGES.fullmatch, names))
    for name in sorted(own_changes):
        yield name, storage(checkpoint / name).read_limited()
    for rank in _ranks_with_file(root, CHANGES, function):
        changes = _changes_after(save, rank_file(root, CHANGES, function, rank))
        if changes is not None and _own_changes_name(rank) not in own_changes:
            yield _own_changes_name(rank), changes


def verify_archives(checkpoint: Location) -> list[str]:
    """Return the problems of the archives in the directory with a checkpoint's files."""
    try:
        for name in filter(_ARCHIVE.fullmatch, names_in(checkpoint)):
            _intact_archive(checkpoint / name)
    except (OSError, ValueError) as error:
        return [str(error)]
    return []


def _intact_archive(path: Location) -> bytes:
    content = storage(path).read_limited()
    try:
        _unzipped(content)
    except ValueError as error:
        raise ValueError(f"{path.name} is corrupt: {error}") from None
    return content


def move_training(former: Location, new: Location) -> None:
    """Copy the side files that follow a running job to its new checkpoint directory. Raises OSError."""
    names: list[str] = []
    for side_file in SIDE_FILES:
        if side_file.scope is not Scope.DIRECTORY:
            names += _json_files(former, side_file.name)

    def copy(name: str) -> None:
        with suppress(FileNotFoundError):
            storage(new / name).write_own(storage(former / name).read_limited())

    with InlineFallbackExecutor(THREADS) as threads:
        list(threads.map(copy, names))


def _json_files(root: Location, name: str) -> list[str]:
    """Return `name` if it is that of a JSON file, and else the JSON files below it."""
    if name.endswith(".json"):
        return [name]
    return [found for inner in names_in(root / name) for found in _json_files(root, f"{name}/{inner}")]
