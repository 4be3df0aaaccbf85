"""The file with the options of one call of `pretrain()`, in the directory of the job's edition.

A record that cannot be read or written stops no training. The ranks also hold it in memory, and pass it to each other.
"""

import hashlib
from contextlib import suppress
from pathlib import Path

import msgspec

from ....protocol.host.files import write_atomic
from ....protocol.run_files.editions import Edition
from ....worker_runtime.training.runtime_notes import report_warning
from .paths import Sizes
from .values import Values

FORMAT = 1
PRIVATE = 0o600


class Digests(msgspec.Struct, frozen=True):
    """The fields of a checkpoint's `Origin` that identify the training."""

    recipe: str
    data: dict[str, str]


class Record(msgspec.Struct, frozen=True):
    """The options that all ranks had in common.

    files: the paths in `values` that have existed. Only those of data have sizes.
    command: a digest of the script's command line. Empty if the ranks had different ones.
    digests: those of the first revision at this world size. Files that have moved make no other training.
    attempt, world_size: the `attempt_id` and the script's WORLD_SIZE when this revision was made.
    """

    values: Values = {}
    files: dict[str, Sizes] = {}
    command: str = ""
    attempt: int = 0
    world_size: int = 0
    revision: int = 0
    digests: Digests | None = None
    format: int = FORMAT

    @property
    def recency(self) -> tuple[int, int]:
        """Orders the records of nodes that share no run directory."""
        return self.revision, len(self.values)


def _path(edition: Edition, call: int) -> Path:
    return edition.directory / f"megatron-options-{call}.json"


def read_record(edition: Edition, call: int) -> Record:
    """Return the record of the call with this index, or an empty one."""
    path = _path(edition, call)
    try:
        record = msgspec.json.decode(path.read_bytes(), type=Record)
        if record.format != FORMAT:
            raise ValueError(f"format {record.format} needs a newer perdure")
    except (FileNotFoundError, NotADirectoryError):
        return Record()
    except (OSError, ValueError, msgspec.DecodeError) as error:
        _warn("read", path, error)
        return Record()
    return record


def write_record(edition: Edition, call: int, record: Record) -> None:
    """Store the record, unless another node has done that."""
    path = _path(edition, call)
    data = msgspec.json.encode(record)
    with suppress(OSError):
        if path.read_bytes() == data:
            return
    try:
        edition.create_directory()
        write_atomic(path, data, PRIVATE)
    except OSError as error:
        _warn("write", path, error)


def delete_record(edition: Edition, call: int) -> None:
    path = _path(edition, call)
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        _warn("delete", path, error)


def write_listing(edition: Edition, text: str) -> Path:
    """Return a file with this list of data files, for Megatron to read. Raises OSError."""
    data = text.encode()
    path = edition.directory / f"megatron-data-{hashlib.sha256(data).hexdigest()[:16]}"
    if not path.exists():
        edition.create_directory()
        write_atomic(path, data, PRIVATE)
    return path


def _warn(verb: str, path: Path, error: Exception) -> None:
    reason = getattr(error, "strerror", None) or error
    report_warning(f"cannot {verb} {path} ({reason}), so a restart or a requeue may take the script's edited options")
