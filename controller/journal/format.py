"""The journal's file format, and how invalid records are handled.

    file   = header record, snapshot records (none in a job's first file), event records
    record = length u32 | crc32 u32 | payload       (little endian; 1 to RECORD_LIMIT bytes of payload)

The checksum covers the record's offset, its length and its payload. It therefore also rejects a block that the disk
wrote to the wrong place, and a record that is embedded in the payload of another.

An invalid record has one of two causes:

- A *torn tail*: the last write did not finish. It is truncated, which loses nothing that was synced.
- *Damage*: a completely written record is corrupt. The file is left unchanged, because valid records may follow.

An invalid record is a torn tail only if no valid record starts anywhere after it, and it either extends to the end of
the file or is followed only by zeros. After a power failure, some file systems keep the new size but lose the data.
"""

import os
import struct
import zlib
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

import msgspec

from ...protocol.run_files.versions import NewerFormat

MAGIC = b"perdure journal\n"
FORMAT = 2
"""Format 1 has no snapshot and does not name the rules that wrote it."""

RECORD_LIMIT = (16 << 20) - 1
"""Maximum payload size in bytes. `_contains_record` relies on the high byte of a length being zero."""

PREFIX = struct.Struct("<II")
_OFFSET_AND_LENGTH = struct.Struct("<QI")

_SEARCH_LIMIT = 256 << 20
"""Maximum bytes to checksum when searching for valid records after an invalid one. Exceeding it counts as damage."""


class JournalError(Exception):
    """The journal cannot be used. The message names the file, the reason and the fix."""


class JournalDamaged(JournalError):
    """A part of the journal that was completely written is corrupt."""


class JournalHeader(msgspec.Struct, frozen=True, array_like=True):
    """The payload of the journal's first record, after MAGIC."""

    format: int
    job: str
    attempt: int
    created: float
    """Creation time as a Unix timestamp."""
    rules: str = ""
    """Identifies the code that wrote the snapshot and processed the events; see `snapshot.RULES`."""
    snapshot_records: int = 0
    """The number of records after the header that together hold the snapshot."""


def frame(offset: int, payload: bytes) -> bytes:
    """Encode `payload` as a journal record to be written at `offset`."""
    if not 0 < len(payload) <= RECORD_LIMIT:
        raise JournalError(f"a journal record must have 1 to {RECORD_LIMIT} bytes, this one has {len(payload)}")
    return PREFIX.pack(len(payload), _checksum(offset, payload)) + payload


def _checksum(offset: int, payload: bytes | memoryview) -> int:
    return zlib.crc32(payload, zlib.crc32(_OFFSET_AND_LENGTH.pack(offset, len(payload))))


def encode_header(header: JournalHeader) -> bytes:
    return MAGIC + msgspec.msgpack.encode(header)


class RecordReader:
    """Iterates over a journal's events as (offset, payload) pairs. Raises JournalError if it is damaged."""

    def __init__(self, file: BinaryIO, path: Path) -> None:
        self._file = file
        self._path = path
        # The journal may be in use. Ignore records that are appended after this point.
        self._size = os.fstat(file.fileno()).st_size
        self.end = 0
        """The offset just past the last record read."""
        self.torn = 0
        """The size in bytes of the torn tail at `end`. Valid once iteration has finished."""
        self.header = self._read_header()

    @cached_property
    def snapshot(self) -> bytes:
        """The snapshot that precedes the events; empty if they start with the job's first."""
        parts: list[bytes] = []
        for _ in range(self.header.snapshot_records):
            if (part := self._read_record()) is None:  # never a torn write: the file got its name after a sync
                raise self._damaged(self.end, "the snapshot there is incomplete or fails its checksum")
            parts.append(part)
        return b"".join(parts)

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        _ = self.snapshot
        while self.end < self._size:
            offset = self.end
            payload = self._read_record()
            if payload is None:
                self._require_torn(offset)
                self.torn = self._size - offset
                return
            yield offset, payload

    def _read_record(self) -> bytes | None:
        """Return the payload at `end` and advance past it, or return None if the record is invalid."""
        self._file.seek(self.end)
        prefix = self._file.read(PREFIX.size)
        if len(prefix) < PREFIX.size:
            return None
        length, checksum = PREFIX.unpack(prefix)
        if not 0 < length <= RECORD_LIMIT or self.end + PREFIX.size + length > self._size:
            return None
        payload = self._file.read(length)
        if len(payload) < length or _checksum(self.end, payload) != checksum:
            return None
        self.end += PREFIX.size + length
        return payload

    def _read_header(self) -> JournalHeader:
        payload = self._read_record()
        if payload is None or not payload.startswith(MAGIC):
            raise JournalDamaged(
                f"{self._path} is not a perdure journal, or its header at offset 0 is damaged ({self._size} bytes); "
                "the file was not changed; move it away, or use another run directory"
            )
        try:
            # Decode the format number first, because the other fields of a newer format may not be decodable.
            fields = msgspec.msgpack.decode(payload[len(MAGIC) :], type=list[msgspec.Raw])
            number = msgspec.msgpack.decode(fields[0], type=int)
            if number > FORMAT:
                raise JournalError(str(NewerFormat(self._path, number, FORMAT)))
            return msgspec.msgpack.decode(payload[len(MAGIC) :], type=JournalHeader)
        except (msgspec.MsgspecError, IndexError) as error:
            raise JournalError(f"{self._path}: the header at offset 0 cannot be decoded: {error}") from error

    def _require_torn(self, offset: int) -> None:
        """Raise JournalError unless the invalid journal record at `offset` is an unfinished last write."""
        count = self._size - offset
        if count <= PREFIX.size + RECORD_LIMIT:
            self._file.seek(offset)
            if _is_torn(self._file.read(count), offset):
                return
        raise self._damaged(offset, "the record there fails its checksum and is not the last one")

    def _damaged(self, offset: int, why: str) -> JournalDamaged:
        return JournalDamaged(
            f"{self._path} is damaged at offset {offset} of {self._size}: {why}; the file was not changed. "
            "Restore it from a backup, or move it away to start the job again from its newest checkpoint"
        )


def _is_torn(tail: bytes, offset: int) -> bool:
    """Whether `tail`, which starts with the invalid record at `offset`, is an unfinished write."""
    if _contains_record(tail, offset):
        return False
    if len(tail) < PREFIX.size:
        return True
    length: int = PREFIX.unpack_from(tail)[0]
    if not 0 < length <= RECORD_LIMIT:
        return not tail.strip(b"\0")
    return not tail[PREFIX.size + length :].strip(b"\0")


def _contains_record(tail: bytes, offset: int) -> bool:
    """Whether a valid journal record starts anywhere in `tail` after its first byte."""
    view = memoryview(tail)
    budget = _SEARCH_LIMIT
    # The high byte of a length is always zero, so only zero bytes mark candidate positions.
    high = tail.find(0, 4)
    while high != -1:
        start = high - 3
        if start + PREFIX.size > len(tail):
            return False
        length, checksum = PREFIX.unpack_from(tail, start)
        stop = start + PREFIX.size + length
        if length > 0 and stop <= len(tail):
            budget -= length
            if budget < 0 or _checksum(offset + start, view[start + PREFIX.size : stop]) == checksum:
                return True
        high = tail.find(0, high + 1)
    return False
