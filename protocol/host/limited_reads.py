"""Reads records from directories in which others can write, so that an oversized file cannot exhaust the memory."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

RECORD_LIMIT = 512 << 20
"""The size of the largest record that is read. This allows 5 kB for each of 100,000 ranks."""
LINE_LIMIT = 64 << 20


class FileTooLarge(OSError, msgspec.DecodeError, ValueError):
    """A file exceeds its size limit. The base classes let a handler of damaged or of unreadable files catch this."""

    def __str__(self) -> str:
        return str(self.strerror)


def check_size(name: str | Path, nbytes: int, limit: int) -> None:
    """Raise FileTooLarge if `nbytes`, the size of the file or object `name`, exceeds `limit`."""
    if nbytes > limit:
        fix = "restore it from a copy, or move it away"
        raise FileTooLarge(errno.EFBIG, f"{name} has {nbytes:,} bytes, and the limit is {limit:,}; {fix}")


def read_limited(path: str | Path, limit: int = RECORD_LIMIT) -> bytes:
    """Return a file's contents. Raises OSError, which is FileTooLarge for more than `limit` bytes."""
    with open(path, "rb", buffering=0) as file:
        check_size(path, os.fstat(file.fileno()).st_size, limit)
        return file.readall()


def limited_lines(file: BinaryIO) -> Iterator[bytes]:
    """Yield a file's lines. One of more than `LINE_LIMIT` bytes comes in pieces, which look like damaged lines."""
    while line := file.readline(LINE_LIMIT):
        yield line
