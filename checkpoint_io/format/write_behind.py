"""Writes a large file in another thread, while the caller makes what comes next."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import BinaryIO, Self

from ...protocol.host.files import start_writing
from ...protocol.host.threads import ThreadsIfAny

BLOCK = 4 << 20
"""Bytes that are handed over at once. For a smaller file there is no thread."""


class WriteBehind:
    """At the end of `with` all is written, though not synced. An OSError is raised there, or by a later `write`."""

    def __init__(self, file: BinaryIO, digest: Callable[[bytes], None] | None = None) -> None:
        """digest: gets all bytes, in order"""
        self._file, self._digest = file, digest
        self._pieces: list[bytes] = []
        self._nbytes = 0
        self._thread = ThreadsIfAny(1, "perdure-write")
        self._writing: Future[None] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        with self._thread:  # the file is closed next: nobody must write any more
            if failure is None:
                self._write(self._take())

    def write(self, data: bytes) -> None:
        self._pieces.append(data)
        self._nbytes += len(data)
        if self._nbytes >= BLOCK:
            self._writing = self._thread.submit(self._write, self._take())

    def _take(self) -> list[bytes]:
        """What has gathered, once all before it is written."""
        if self._writing is not None:
            self._writing.result()
        pieces, self._pieces, self._nbytes = self._pieces, [], 0
        return pieces

    def _write(self, pieces: list[bytes]) -> None:
        block = b"".join(pieces)
        self._file.write(block)
        start_writing(self._file.fileno())
        if self._digest is not None:
            self._digest(block)
