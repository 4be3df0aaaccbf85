"""Makes a framework's own checkpoints appear atomically, and finds the latest one that this job wrote.

The framework writes under a hidden name, which neither it nor a script's search takes for a checkpoint. The result is
renamed once all ranks have written their files.
"""

import errno
import hashlib
import json
import os
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from ....checkpoint_io.format.names import DCP_METADATA
from ....protocol.host.limited_reads import read_limited
from ....protocol.host.replacing import replace_files

PARTIAL = ".perdure-partial"
LATEST = ".perdure-latest.json"
DIGESTED_BYTES = 1 << 16


def is_url(location: object) -> bool:
    """Return whether a framework's path names an object store, where perdure can neither rename nor link."""
    return "://" in str(location)


def hidden_name(path: Path) -> Path:
    return path.with_name(f".{path.name}{PARTIAL}")


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def discard(path: Path) -> None:
    """Delete a checkpoint. Its name disappears first, so that no search finds a part of it."""
    with suppress(FileNotFoundError):
        remove(hidden_name(path))
        remove(path.rename(hidden_name(path)))


def sync(path: Path) -> int:
    """Write a file or a tree, and its name, to the disk. Return its size in bytes, or 0 if this node lacks it."""
    if not path.exists():
        return 0
    contents: list[Path] = []
    if path.is_dir():
        contents = list(path.rglob("*"))
    return sum(_sync_one(entry) for entry in (*contents, path, path.parent))


def digests_of(checkpoint: str) -> dict[str, str]:
    """Return the `digest` of one readable file of each kind in a checkpoint, by the file's path.

    Files are of one kind if their paths differ only in numbers, so the cost does not grow with the number of shards.
    """
    paths = [checkpoint]
    for directory, _, names in os.walk(checkpoint):
        paths += [os.path.join(directory, name) for name in names]
    kinds = {re.sub(r"\d+", "0", path): path for path in sorted(paths)}
    return {path: value for path in kinds.values() if (value := digest(path))}


def digest(path: str) -> str | None:
    """Return a hash of a file's size and its last bytes, or None if `path` is not a readable file.

    Another digest proves a change, but an equal one proves nothing. The end is read because `torch.save` puts the
    tensors' checksums there, and a trainer its latest metrics.
    """
    if not os.path.isfile(path):
        return None
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(size - DIGESTED_BYTES, 0))
            return hashlib.sha256(f"{size} ".encode() + file.read(DIGESTED_BYTES)).hexdigest()
    except OSError:
        return None


def _sync_one(path: Path) -> int:
    if not path.is_dir() and not path.is_file():
        return 0
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):  # some file systems need no fsync
            raise
    finally:
        os.close(descriptor)
    return path.stat().st_size if path.is_file() else 0


def link(source: Path, target: Path) -> None:
    """Make `target` a copy of a file or a tree that consists of hard links, or leave it absent if that fails."""
    partial = hidden_name(target)
    with suppress(OSError):
        discard(target)
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, partial, symlinks=True, copy_function=os.link)
        else:
            os.link(source, partial)
        partial.rename(target)
    remove(partial)


def write_durably(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = hidden_name(path)
    partial.write_text(text)
    _sync_one(partial)
    partial.replace(path)
    _sync_one(path.parent)


def commit(partial: Path, final: Path) -> None:
    """Rename a finished file or directory. Files of an existing directory `final` stay unless they are replaced."""
    if partial.is_dir() and final.is_dir():
        replace_files(final, partial)
        return
    # Like Lightning, let a sharded checkpoint and a single file replace each other, but no other directory.
    replaced = partial.with_name(f"{partial.name}-replaced")  # `discard` would take the name of `partial`
    remove(replaced)
    if os.path.lexists(final) and (partial.is_dir() or (final / DCP_METADATA).exists()):
        final.rename(replaced)
    partial.replace(final)
    remove(replaced)


def commit_on_node(partial: Path, final: Path) -> None:
    """After rank 0's `commit`, rename what this node wrote to a disk of its own. On a shared disk nothing is left."""
    with suppress(FileNotFoundError):
        if not final.exists():
            partial.rename(final)
        for entry in partial.iterdir():
            entry.replace(final / entry.name)


class FrameworkSaves:
    """A file in `directory` that lists the checkpoints which the framework has written in one training.

    The record of another job, or of an earlier training in this job, does not count: the script wants to start over.
    """

    def __init__(self, directory: str, training: int) -> None:
        self._path = Path(directory, LATEST)
        self._owner = {"format": 1, "job": os.environ["TORCHELASTIC_RUN_ID"], "training": training}

    def latest(self) -> str | None:
        """Return the newest checkpoint from which the training can resume."""
        return self._read().get("checkpoint")

    def steps(self) -> dict[str, int]:
        """Return the step of each checkpoint, by its absolute path."""
        return self._read().get("steps", {})

    def add(self, checkpoint: str, step: int, *, is_latest: bool) -> None:
        path = os.path.abspath(checkpoint)
        record = self._read()
        steps = {other: other_step for other, other_step in record.get("steps", {}).items() if os.path.exists(other)}
        steps[path] = step
        record.update(self._owner)
        record["steps"] = steps
        if is_latest:
            record["checkpoint"] = path
        self._path.parent.mkdir(parents=True, exist_ok=True)
        partial = self._path.with_name(LATEST + PARTIAL)
        partial.write_text(json.dumps(record))
        partial.replace(self._path)

    def _read(self) -> dict[str, Any]:
        try:
            record = json.loads(read_limited(self._path))
        except FileNotFoundError:
            return {}
        if self._owner.items() <= record.items():
            return record
        return {}
