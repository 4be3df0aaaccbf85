"""The operations on files that checkpoints need from any storage. All of them block, and failures raise OSError.

`directory.py` implements them for a file system, and `objects.py` for an object store. `commits/interface.py` adds the
operations on whole checkpoints. No module outside this package asks which kind of storage a location is in.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

from ...protocol.host.limited_reads import RECORD_LIMIT

Guard = Callable[[], None]
"""Is called immediately before a change, which it prevents by raising."""

ReadInto = Callable[[list[memoryview], int], int]
"""Fills buffers from an offset of a file, and returns the number of bytes. Like `os.preadv`, it may read fewer."""

WriteFile = Callable[[str, int, Iterable[bytes]], None]
"""Writes one file of a new directory, given its name, size and contents."""


def unguarded() -> None:
    """Allow every change: the default `Guard`, for callers that no controller can replace."""


class FileInfo(NamedTuple):
    """A size in bytes, and the Unix time of the last change by the storage's clock."""

    size: int
    modified: float


class Wording(NamedTuple):
    """The parts of messages that depend on the kind of storage.

    requirement, remedy: what a failed `check` requires, and what the user can do.
    not_found: follows a directory that the user has named, and that is missing.
    absent: follows a configured directory that is missing, but that other hosts may have.
    """

    requirement: str
    remedy: str
    not_found: str
    absent: str


class OpenFile(Protocol):
    """A file that is open for reading. Thread-safe."""

    @property
    def size(self) -> int: ...

    def read_at(self, nbytes: int, at: int) -> bytes:
        """Read `nbytes` from offset `at`. The result is shorter if the file ends first."""
        ...

    def prepare_range(self, begin: int, end: int) -> ReadInto:
        """Return a function that reads pieces of this range into buffers. An object store fetches the range now."""
        ...

    def close(self) -> None: ...


class SmallFileReader(Protocol):
    """Reads thousands of small files of one directory, by their names. Thread-safe."""

    def threads_for(self, count: int) -> int:
        """Return how many threads hide the latency of reading `count` files. With 0, the caller reads them itself."""
        ...

    def read(self, name: str) -> bytes: ...

    def size(self, name: str) -> int: ...


class OpenClaim(NamedTuple):
    """A claim file that is open for reading.

    refreshed: its modification time.
    device: the device number of the file, or None if the storage has no locks.
    is_locked: asks whether a process holds the file's lock, and raises OSError. It may block on a network file system.
    """

    content: bytes
    refreshed: float
    device: int | None = None
    is_locked: Callable[[], bool] = lambda: False


class ClaimFile(Protocol):
    """A file by which a process shows that it is alive; see `directory/claim.py`. Not thread-safe.

    Any process may open or write the file. The other methods are for its holder.
    """

    @property
    def release_s(self) -> float:
        """How long an exiting process waits for the removal of the file."""
        ...

    def open(self) -> AbstractContextManager[OpenClaim]: ...

    def write(self, content: bytes) -> None:
        """Write the file in place, which keeps its lock. On a full disk it stays empty, and is still a valid claim."""
        ...

    def create(self, content: bytes, content_if_locked: Callable[[int], bytes]) -> None:
        """Write the file, and lock it if possible. It then holds `content_if_locked` of its device number."""
        ...

    def confirm(self) -> None:
        """Note that the holder keeps the file that it has created, because it has found no rival."""
        ...

    def refresh(self, content: bytes, fresh_s: float, is_evicted: Callable[[], bool]) -> bool:
        """Update the modification time. Return False if this process does not hold the file, or has lost it.

        fresh_s: a storage that limits writes skips a refresh this soon after the previous one.
        is_evicted: whether another job has evicted the claim.
        """
        ...

    def close(self) -> None:
        """Stop holding the file, without removing it."""
        ...


class Storage(Protocol):
    """The operations on one file or directory. In an object store, a directory is a prefix of keys."""

    # ---- the place --------------------------------------------------------------------------------------------

    @property
    def wording(self) -> Wording: ...

    def mounted_path(self) -> Path | None:
        """Return the path by which other programs, such as frameworks, open it, or None if they cannot."""
        ...

    def real_path(self) -> str:
        """Return its absolute name without symbolic links."""
        ...

    def is_same(self, other: "Storage") -> bool:
        """Whether `other` is the same directory, possibly by another mount or another scheme of its URL."""
        ...

    # ---- reading a file ---------------------------------------------------------------------------------------

    def stat(self) -> FileInfo: ...

    def open(self) -> OpenFile: ...

    def reads_at_once(self, busy_cores: int) -> int:
        """Return how many large reads to run at once, given the number of cores that the caller may keep busy."""
        ...

    def read_limited(self, limit: int = RECORD_LIMIT) -> bytes:
        """Return the file's contents. If it has more than `limit` bytes, raise FileTooLarge without reading it."""
        ...

    def read_note(self) -> str:
        """Return the text of `write_note`, or an empty string if there is no such file."""
        ...

    # ---- writing a file ---------------------------------------------------------------------------------------

    def write(self, data: bytes, *, replace: bool = True, guard: Guard | None = None) -> None:
        """Write the file, which appears complete or not at all.

        replace: whether to replace an existing file. If False, an existing file raises FileExistsError.
        guard: called immediately before the file appears.
        """
        ...

    def write_own(self, data: bytes, *, sync: bool = True) -> None:
        """Like `write`, for a file that has only one writer, which a cleanup never disturbs. Creates its directory.

        sync: Wait for the disk. Otherwise a crash of the machine may damage the file.
        """
        ...

    def write_note(self, text: str) -> None:
        """Like `write`, for one line of text that must be stored even on a full disk, if that is possible."""
        ...

    def new_file(self) -> AbstractContextManager[BinaryIO]:
        """Like `write`, for contents that are too large for memory. The file appears at the end of the block."""
        ...

    def create_empty(self) -> None:
        """Create an empty file, which needs no free space. It is no error if the file exists."""
        ...

    def claim_file(self) -> ClaimFile:
        """Return the operations of a file by which a process shows that it is alive."""
        ...

    def remove(self) -> None:
        """Remove the file, ignoring errors."""
        ...

    # ---- reading a directory ----------------------------------------------------------------------------------

    def names(self) -> list[str]:
        """Return the directory's entries, sorted. An object store lists a missing directory as empty."""
        ...

    def can_list(self) -> bool:
        """Whether `names` would find a directory. In an object store it always does."""
        ...

    def is_directory(self) -> bool:
        """Whether the directory exists. In an object store, an empty one does not."""
        ...

    def is_vacant(self) -> bool:
        """Whether nothing has this name, or only an empty directory."""
        ...

    def rejects_writes(self) -> bool:
        """Whether it exists, and its type or its permissions show that no file can be written into it."""
        ...

    def small_file_reader(self) -> SmallFileReader: ...

    def measure(self) -> FileInfo:
        """Return the total size of the directory's files, and the time of the latest change."""
        ...

    def changed_at(self, witness: str) -> float:
        """Return when the directory's entries last changed. A storage without that time uses the file `witness`."""
        ...

    # ---- changing a directory ---------------------------------------------------------------------------------

    def make(self, *, parents: bool = True) -> None:
        """Create the directory unless it exists. Without `parents`, a missing parent raises FileNotFoundError."""
        ...

    def new_directory(self) -> AbstractContextManager[WriteFile]:
        """Yield a function that writes files into the vacant directory. After an exception, none of them is there."""
        ...

    def sync(self) -> None:
        """Make the changes to the directory's entries durable."""
        ...

    def delete(self) -> list[str]:
        """Delete the directory with its contents, and return the error messages."""
        ...

    def check(self, *, commits: bool = True) -> str | None:
        """Test the operations that a checkpoint needs in the directory. Return an error message, or None.

        commits: if False, the operation that commits a checkpoint need not work.
        """
        ...

    def free_space(self) -> int | None:
        """Return the bytes that the directory can still take, or None if that is unknown."""
        ...

    def check_space(self, needed_bytes: int) -> str | None:
        """Return why the directory cannot take a checkpoint of `needed_bytes` now, or None."""
        ...
