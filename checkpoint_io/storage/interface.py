"""The operations that checkpoints need from any storage. All of them block, and failures raise OSError."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import BinaryIO, NamedTuple, Protocol


class FileInfo(NamedTuple):
    """A file's size in bytes, and the Unix time of its last change by the storage's clock."""

    size: int
    modified: float


class OpenFile(Protocol):
    """A file that is open for reading. Thread-safe."""

    @property
    def size(self) -> int: ...

    def read_at(self, nbytes: int, at: int) -> bytes:
        """Read `nbytes` from offset `at`. The result is shorter if the file ends first."""
        ...

    def close(self) -> None: ...


class Storage(Protocol):
    """The operations on one file or directory. In an object store, a directory is a prefix of keys."""

    def names(self) -> list[str]:
        """Return the directory's entries, sorted. An object store lists a missing directory as empty."""
        ...

    def stat(self) -> FileInfo: ...

    def open(self) -> OpenFile: ...

    def write(self, data: bytes, *, replace: bool = True, guard: Callable[[], None] | None = None) -> None:
        """Write the file, which appears complete or not at all.

        replace: whether to replace an existing file. If False, an existing file raises FileExistsError.
        guard: called immediately before the file appears, which it prevents by raising.
        """
        ...

    def new_file(self) -> AbstractContextManager[BinaryIO]:
        """Like `write`, for contents that are too large for memory. The file appears at the end of the block."""
        ...

    def make(self) -> None:
        """Create the directory and its parents, unless they exist."""
        ...

    def sync(self) -> None:
        """Make the changes to the directory's entries durable."""
        ...

    def remove(self) -> None:
        """Remove the file, ignoring errors."""
        ...

    def delete(self) -> list[str]:
        """Delete the directory with its contents, and return the error messages."""
        ...

    def check(self) -> str:
        """Test the operations that a checkpoint needs in the directory. Return an error message, or an empty string."""
        ...
