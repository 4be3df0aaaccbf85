"""One journal file, a write-ahead log: a job's events are stored before their commands are sent.

- A record written by `append` survives a crash of this process. After `sync` it also survives a crash of the machine.
- A record stays in memory until `fdatasync` succeeds. After a failed `fdatasync` the kernel may have dropped the data,
  and a second call would succeed without it, so the records are written again.
- If the disk is full or fails, records are buffered in memory, and every `append` and `sync` retries. `append` raises
  once the buffer would exceed MEMORY_LIMIT.
- A partial write is completed by the next write. A crash before then leaves a torn tail, which `open` truncates.

Every method blocks for as long as the disk does, so a controller calls them only from the thread in `writer.py`.
"""

import contextlib
import errno
import math
import os
import stat
import time
from collections.abc import Generator, Iterator
from pathlib import Path

from msgspec.structs import replace

from ...protocol.host.files import FULL, describe_space, reserve, sync_directory, write_all, write_atomic
from .format import FORMAT, RECORD_LIMIT, JournalError, JournalHeader, RecordReader, encode_header, frame
from .snapshot import RULES

__all__ = [
    "MEMORY_LIMIT",
    "Journal",
    "JournalError",
    "JournalHeader",
    "OtherJob",
    "read_header",
    "read_records",
    "reading",
]

MEMORY_LIMIT = 64 << 20
"""Maximum bytes of unsynced records buffered in memory."""

_RESERVE_STEP = 1 << 20
"""Disk space is preallocated in steps of this many bytes."""
_RESERVE_MINIMUM = 64 << 10
"""Free bytes required to open a journal."""

_WRITE_CHUNK = 1 << 20

PRIVATE = 0o600
"""The mode of the files that hold the arguments of `perdure reload`, which may be secret."""


class OtherJob(JournalError):
    """The journal belongs to the job with the ID `job`."""

    def __init__(self, text: str, job: str) -> None:
        super().__init__(text)
        self.job = job


class Journal:
    """An open journal file. It is not thread-safe."""

    def __init__(self, path: Path, fd: int, end: int, cut: int) -> None:
        self.path = path
        self.cut = cut
        """The size in bytes of the torn tail that `open` truncated."""
        self.trouble = ""
        """The last write or sync error. Empty after a successful sync."""
        self._fd = fd
        self._closed = False
        self.end = end
        """The byte offset of the journal's next record."""
        # `_tail` holds the bytes from offset `_synced` to `end`. Those before `_written` are written but not synced.
        self._synced = self._written = self._reserved = end
        self._can_reserve = True
        self._tail = bytearray()

    @classmethod
    def open(cls, path: Path, job: str, attempt: int) -> "Journal":
        """Open or create the journal of `job`. An existing journal keeps its stored `attempt`. Raises JournalError."""
        try:
            if not path.exists() or (path.is_file() and path.stat().st_size == 0):
                _create(path, new_header(job, attempt))
            fd = _open_regular(path, os.O_RDWR)
        except OSError as error:
            raise _cannot_open(path, error) from error
        try:
            journal = cls._validate(path, fd, job)
            journal._reserve_at_open()
        except OSError as error:
            os.close(fd)
            raise _cannot_open(path, error) from error
        except BaseException:
            os.close(fd)
            raise
        return journal

    @classmethod
    def create(cls, path: Path, header: JournalHeader, snapshot: bytes) -> "Journal":
        """Create and sync a journal that starts with `snapshot`, overwriting `path`. Raises OSError."""
        parts = [snapshot[start : start + RECORD_LIMIT] for start in range(0, len(snapshot), RECORD_LIMIT)]
        header = replace(header, snapshot_records=len(parts))
        end = 0
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, PRIVATE)
        try:
            for payload in (encode_header(header), *parts):
                record = frame(end, payload)
                write_all(fd, record)
                end += len(record)
            os.fsync(fd)
        except OSError:
            os.close(fd)
            raise
        return cls(path, fd, end, cut=0)

    @classmethod
    def _validate(cls, path: Path, fd: int, job: str) -> "Journal":
        """Check all records of an open file, and truncate a torn tail."""
        with open(fd, "rb", closefd=False) as file:
            reader = RecordReader(file, path)
            require_job(path, reader.header, job)
            for _ in reader:
                pass
        if reader.torn:
            os.ftruncate(fd, reader.end)
        # A crashed controller may have left unsynced records.
        os.fsync(fd)
        return cls(path, fd, reader.end, reader.torn)

    @property
    def behind(self) -> int:
        """The number of bytes appended to the journal that are not yet synced to disk."""
        return self.end - self._synced

    def is_in_place(self) -> bool:
        """Whether `path` still names this file, with all its synced records. Raises OSError."""
        try:
            named = self.path.stat()
            return os.path.samestat(named, os.fstat(self._fd)) and named.st_size >= self._synced
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):
                return False
            raise

    def append(self, *payloads: bytes) -> int:
        """Append records in one write and return the offset of the first. Raises JournalError at MEMORY_LIMIT."""
        self._require_open()
        offset = self.end
        for payload in payloads:
            record = frame(self.end, payload)
            if len(self._tail) + len(record) > MEMORY_LIMIT:
                raise JournalError(
                    f"{self.path}: {len(self._tail)} bytes are not synced and the limit is {MEMORY_LIMIT}; "
                    f"the record was not stored. Cause: {self.trouble or 'no sync has finished'}"
                )
            self._tail += record
            self.end += len(record)
        self._write_out()
        return offset

    def sync(self) -> bool:
        """Write and sync all records. On failure, set `trouble` and return False; the next call retries."""
        self._require_open()
        if not self._write_out():
            return False
        try:
            os.fdatasync(self._fd)
        except OSError as error:
            self._written = self._synced  # the kernel may have dropped the data: write it again
            self.trouble = self._describe_error(error)
            return False
        self._tail.clear()
        self._synced = self.end
        self.trouble = ""
        return True

    def close(self) -> None:
        """Sync, release preallocated space, and close the file. Idempotent."""
        if not self._closed and self.sync():
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, self._written)
        self.abandon()

    def abandon(self) -> None:
        """Close the file without writing to it. Idempotent."""
        if not self._closed:
            self._closed = True
            with contextlib.suppress(OSError):
                os.close(self._fd)

    def _require_open(self) -> None:
        if self._closed:
            raise JournalError(f"{self.path} is closed")

    def _write_out(self) -> bool:
        """Write all unwritten bytes and return whether that succeeded."""
        try:
            while self._written < self.end:
                start = self._written - self._synced
                chunk = self._tail[start : start + _WRITE_CHUNK]
                self._reserve_for(len(chunk))
                count = os.pwrite(self._fd, chunk, self._written)
                if count == 0:
                    raise OSError(errno.EIO, "nothing was written")
                self._written += count
        except OSError as error:
            self.trouble = self._describe_error(error)
            return False
        return True

    def _reserve_for(self, count: int) -> None:
        """Keep at least half of _RESERVE_STEP preallocated beyond the next `count` bytes, if there is space."""
        wanted = self._written + count + _RESERVE_STEP // 2
        if not self._can_reserve or wanted <= self._reserved:
            return
        start = max(self._reserved, self._written)
        length = math.ceil((wanted - start) / _RESERVE_STEP) * _RESERVE_STEP
        try:
            self._can_reserve = reserve(self._fd, start, length)
        except OSError:
            return  # the disk is full; writes succeed until the preallocated space is used up
        self._reserved = start + length

    def _reserve_at_open(self) -> None:
        """Preallocate _RESERVE_MINIMUM journal bytes or raise OSError, then _RESERVE_STEP if there is space."""
        self._can_reserve = reserve(self._fd, self.end, _RESERVE_MINIMUM)
        self._reserved = self.end + _RESERVE_MINIMUM
        self._reserve_for(0)

    def _describe_error(self, error: OSError) -> str:
        if error.errno in FULL:
            return f"{error.strerror}: {describe_space(self.path)}"
        return f"{error.strerror} on {self.path}"


def new_header(job: str, attempt: int) -> JournalHeader:
    return JournalHeader(FORMAT, job, attempt, time.time(), RULES)


def require_job(path: Path, header: JournalHeader, job: str) -> None:
    """Raise JournalError unless the journal at `path`, which has `header`, belongs to `job`."""
    if header.job != job:
        raise OtherJob(
            f"{path} is the journal of job {header.job!r}, and this is job {job!r}; "
            "give each job its own run directory, or move the existing one away",
            header.job,
        )


def read_header(path: Path) -> JournalHeader:
    """Return the header of the journal at `path`. Raises JournalError."""
    with reading(path) as reader:
        return reader.header


def read_records(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield each event's (offset, payload), ignoring a torn tail. The journal may be in use. Raises JournalError."""
    with reading(path) as reader:
        yield from reader


@contextlib.contextmanager
def reading(path: Path) -> Generator[RecordReader]:
    """Open the journal at `path` for reading. It may be in use. Raises JournalError."""
    try:
        fd = _open_regular(path, os.O_RDONLY)
    except OSError as error:
        raise _cannot_open(path, error) from error
    with open(fd, "rb") as file:
        yield RecordReader(file, path)


def _open_regular(path: Path, flags: int) -> int:
    # O_NONBLOCK keeps open() from blocking on a FIFO. It has no effect on a regular file.
    fd = os.open(path, flags | os.O_NONBLOCK)
    if stat.S_ISREG(os.fstat(fd).st_mode):
        return fd
    os.close(fd)
    raise JournalError(f"{path} cannot be used as a journal: it is not a regular file")


def _create(path: Path, header: JournalHeader) -> None:
    write_atomic(path, frame(0, encode_header(header)), PRIVATE, alone=True)
    sync_directory(path.parent)


def _cannot_open(path: Path, error: OSError) -> JournalError:
    if error.errno in FULL:
        return JournalError(
            f"not enough space for the journal {path}: {error.strerror}; {describe_space(path.parent)}, and "
            f"{_RESERVE_MINIMUM} bytes are needed to start. Free space, or use a run directory on another file system"
        )
    return JournalError(f"cannot open the journal {path}: {error.strerror}; its directory must exist and belong to you")
