"""Compares the CRCs in a checkpoint that Megatron or `dcp.save` has written, without torch.

Each tensor or value in such a checkpoint is a *record*: the output of `torch.save`, which is a zip archive with a CRC
for each member. torch never compares these. A CRC of 0 was not computed, as after
`torch.serialization.set_crc32_options(False)` and for the tensors of perdure's writer.

`DCP_METADATA` lists the records, and has no checksum. It is a pickle, which this module reads without running its code.
"""

import io
import os
import pickle
import re
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from enum import Enum, auto
from pathlib import PurePath
from typing import Any, BinaryIO, NamedTuple, cast

import xxhash

from ..storage.location import Location, storage
from .names import DCP_METADATA
from .sidecar import BadFormat

BLOCK = 1 << 20
IN_MEMORY = 4 * BLOCK
"""A record of up to this many bytes is read at once. For a larger one, new memory costs more than a second read."""
_PLAIN_PICKLE = re.compile(rb"\x80[\x02-\x05]")
"""How a record in torch's format before version 1.6 begins."""
_SAVE_ID = re.compile(rb"save_id.{1,20}?([0-9a-f-]{36})", re.DOTALL)
"""The random ID that DCP gives each save, as it is pickled in `DCP_METADATA`."""

ReadAt = Callable[[int, int], bytes]
"""Reads a number of bytes from an offset of a file."""


class Crcs(Enum):
    """The result of comparing a record with its CRCs."""

    MATCH = auto()
    ABSENT = auto()
    DIFFER = auto()
    """This includes a record that is no longer an archive."""


class Record(NamedTuple):
    """The place of a record in its file."""

    offset: int
    length: int

    def described_as_corrupt(self, name: object) -> str:
        return f"{name} is corrupt in bytes {self.offset} to {self.offset + self.length}"


def open_record(read_at: ReadAt, record: Record) -> BinaryIO:
    """Return a record as a file of its own. That is a `BytesIO` unless the record is larger than `IN_MEMORY`."""
    if record.length <= IN_MEMORY:
        return io.BytesIO(read_at(record.length, record.offset))
    return cast(BinaryIO, _LargeRecord(read_at, record))


def compare_crcs(content: BinaryIO) -> Crcs:
    """Read what `open_record` has returned. Raises OSError, because an error of the storage may pass."""
    if _PLAIN_PICKLE.match(content.read(2)):
        return Crcs.ABSENT
    try:
        return _compare_members(content)
    except MemoryError:
        raise
    except Exception:  # zipfile raises many kinds for a damaged archive, and one of these for a failed read
        if isinstance(content, _LargeRecord) and content.failure is not None:
            raise content.failure from None
        return Crcs.DIFFER


def _compare_members(content: BinaryIO) -> Crcs:
    with zipfile.ZipFile(content) as archive:
        # If the record's end is lost, zipfile may find an archive that is a part of its data.
        if not any(member.header_offset == 0 for member in archive.infolist()):
            return Crcs.DIFFER
        members = [member for member in archive.infolist() if member.CRC]
        for member in members:
            with archive.open(member) as data:
                while data.read(BLOCK):  # zipfile compares the CRC at the end
                    pass
    return Crcs.MATCH if members else Crcs.ABSENT


def compare_file(path: Location, records: Iterable[Record]) -> Iterator[tuple[Record, Crcs]]:
    """Compare these records of a file, in the order of their offsets. Raises OSError."""
    with closing(storage(path).open()) as file:
        for record in sorted(records):
            yield record, compare_crcs(open_record(file.read_at, record))


def whole_file(path: Location) -> list[Record]:
    """Return the only record of a file that `torch.save` has written. Raises OSError."""
    return [Record(0, storage(path).stat().size)]


class _LargeRecord:
    """The methods of a file that zipfile needs.

    Attributes:
        failure: The error of a read, if one has failed.
    """

    def __init__(self, read_at: ReadAt, record: Record) -> None:
        self.failure: Exception | None = None
        self._read_at = read_at
        self._record = record
        self._position = 0

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._record.length}
        self._position = min(max(origins[whence] + offset, 0), self._record.length)
        return self._position

    def read(self, nbytes: int = -1) -> bytes:
        left = self._record.length - self._position
        if not 0 <= nbytes <= left:
            nbytes = left
        try:
            data = self._read_at(nbytes, self._record.offset + self._position)
        except Exception as error:
            self.failure = error
            raise
        self._position += len(data)
        return data


# ---- the list of the records ------------------------------------------------------------------------------------


class MetadataDigest(NamedTuple):
    """The ID of the save that has written a `DCP_METADATA`, and that file's size and hash."""

    save_id: str
    size: int
    digest: str


def metadata_digest(checkpoint: Location) -> MetadataDigest | None:
    """Return None if the file is missing or has no ID. Raises OSError."""
    file = storage(checkpoint / DCP_METADATA)
    try:
        content = file.read_limited(file.stat().size)
    except FileNotFoundError:
        return None
    match = _SAVE_ID.search(content)
    if match is None:
        return None
    return MetadataDigest(match[1].decode(), len(content), xxhash.xxh3_64_hexdigest(content))


def metadata_damage(checkpoint: Location, committed: MetadataDigest | None) -> str | None:
    """Describe damage after which DCP may silently leave a part of a tensor unloaded, or return None. Raises OSError.

    Another ID means that Megatron alone has saved over the checkpoint. Another size means that a tool has edited the
    file, or that it is truncated, which `records_by_file` finds.
    """
    if committed is None:
        return None
    found = metadata_digest(checkpoint)
    if found is None or found.save_id != committed.save_id or found.size != committed.size:
        return None
    if found.digest == committed.digest:
        return None
    return f"{DCP_METADATA} has changed since its commit"


def records_by_file(checkpoint: Location) -> dict[str, list[Record]]:
    """Return the records in each of a checkpoint's shards. Raises OSError, BadFormat.

    Those that an extension of DCP has compressed are left out.
    """
    file = storage(checkpoint / DCP_METADATA)
    content = file.read_limited(file.stat().size)
    records = defaultdict[str, list[Record]](list)
    try:
        for place in _InertUnpickler(io.BytesIO(content)).load().state["storage_data"].values():
            fields = place.state
            if not fields.get("transform_descriptors"):
                record = Record(int(fields["offset"]), int(fields["length"]))
                records[_file_name(fields["relative_path"])].append(record)
    except MemoryError:
        raise
    except Exception as error:  # a damaged pickle can raise any kind
        raise BadFormat(f"{DCP_METADATA}: {error!r}") from error
    return records


def _file_name(path: Any) -> str:
    """path: a string, or the stand-in for a path of pathlib."""
    if isinstance(path, str):
        return path
    return str(PurePath(*path.arguments))


class _StandIn:
    """Takes the place of each class and function in a pickle, and keeps what that would have got."""

    arguments: tuple[Any, ...] = ()
    state: Any = None

    def __init__(self, *arguments: object) -> None:
        self.arguments = arguments

    def __setstate__(self, state: object) -> None:
        self.state = state

    def __setitem__(self, key: object, value: object) -> None:
        """Drop an item of a subclass of dict."""

    def extend(self, items: object) -> None:
        """Drop the items of a subclass of list."""


class _InertUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> type:
        return _StandIn
