"""Writing one shard of a save to one folder, so that it is there as a whole or not at all.

Rules:
- Space is reserved before the first byte is written: a disk that is full says so at once.
- A file has a temporary name until its bytes are synced. The sidecar comes last: without it nothing is a shard.
- What an earlier attempt left under a name of ours is deleted and made anew, never written into: a process that is
  stuck in the kernel may still hold the old file.
- Whatever goes wrong, all files of the attempt are removed, and the error names the path, the cause and the sizes.
- Each chunk is handed to the disk as soon as it is copied (sync_file_range), so that the final fsync has little left:
  measured at 1.4 times the speed of one fsync at the end. Not where the disk's own work would take the trainer's core.
- What is hashed is written while it still is in the core's cache: memory is what a trainer on the same node lacks.
"""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from xxhash import xxh3_64, xxh3_64_intdigest

from ...protocol.host.files import FULL, reserve, start_writing, sync_folder
from ..format.names import data_name, sidecar_name
from ..format.sidecar import CHUNK, DataFile, digest_of

PIECE = 256 << 10
"""Hashed and written at once; it fits the second-level cache of any server's core."""
CORES_TO_OVERLAP = 3
"""For the trainer, the writer, and whatever serves the disk. With two, to overlap cost a loop 83 to 110 ms for 256 MiB
instead of 62, and the save was durable less than a tenth sooner."""
_OUR_FOLDER_TRIES = 5


class ShardUnwritable(Exception):
    """The shard could not be written; nothing of it is left, unless the text says so. code: the errno, 0 if none."""

    def __init__(self, why: str, code: int = 0) -> None:
        super().__init__(why)
        self.code = code


class DamagedCopy(Exception):
    """The file that was to be copied no longer holds what was written to it."""


class ByteSource(Protocol):
    """Where the bytes of a file come from."""

    @property
    def size(self) -> int: ...

    def chunks(self) -> Iterator[Sequence[memoryview]]:
        """Yield CHUNK bytes at a time, in one or more views. The views are valid until the next chunk is requested."""
        ...


class ByteMemory:
    """The concatenation of buffers in memory, such as parts of an image."""

    def __init__(self, *parts: bytes | memoryview) -> None:
        self._parts = [memoryview(part) for part in parts]
        self.size = sum(map(len, self._parts))

    def chunks(self) -> Iterator[Sequence[memoryview]]:
        views: list[memoryview] = []
        room = CHUNK
        for part in self._parts:
            while len(part) >= room:
                yield [*views, part[:room]]
                views, part, room = [], part[room:], CHUNK
            if part:
                views.append(part)
                room -= len(part)
        if views:
            yield views


class Copy:
    """The first `size` bytes of a data file that was written before, verified as they are read.

    The file is open from the start: its folder may be pruned before its turn comes.
    """

    def __init__(self, path: str, written: DataFile, size: int, buffer: bytearray) -> None:
        self.size = size
        self._path = path
        self._written = written
        self._buffer = memoryview(buffer)
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        os.close(self._file)

    def chunks(self) -> Iterator[Sequence[memoryview]]:
        for number, at in enumerate(range(0, self.size, CHUNK)):
            view = self._buffer[: min(CHUNK, self._written.size - at)]
            self._fill(view, at)
            if xxh3_64_intdigest(view) != self._written.digests[number]:
                raise DamagedCopy(f"{self._path}: bytes {at} to {at + len(view)} are corrupt")
            yield [view[: self.size - at]]

    def _fill(self, view: memoryview, at: int) -> None:
        done = 0
        while done < len(view):
            try:
                count = os.preadv(self._file, [view[done:]], at + done)
            except OSError as error:
                raise DamagedCopy(f"{self._path}: {name_of(error)} at byte {at + done}") from error
            if not count:
                raise DamagedCopy(f"{self._path}: it ends at byte {at + done}, {self._written.size} were written")
            done += count


class WrittenShard(NamedTuple):
    """What was written.

    digest: of the sidecar.
    """

    files: tuple[DataFile, ...]
    digest: bytes

    @property
    def nbytes(self) -> int:
        return sum(file.size for file in self.files)


def write_shard(
    folder: str,
    rank: int,
    sources: Sequence[ByteSource],
    sidecar: Callable[[tuple[DataFile, ...]], bytes],
    check: Callable[[], None],
) -> WrittenShard:
    """Write the data files, number by number, and the sidecar that `sidecar` makes of them into `folder`.

    `check` is called between chunks; what it raises ends the attempt. Raises ShardUnwritable and DamagedCopy.
    """
    attempt = _Attempt(folder, check)
    try:
        return attempt.write(rank, sources, sidecar)
    except OSError as error:
        left = attempt.undo()
        raise ShardUnwritable(_explain(error, attempt, sources) + left, error.errno or 0) from error
    except BaseException:
        attempt.undo()
        raise


class _Attempt:
    def __init__(self, folder: str, check: Callable[[], None]) -> None:
        self.at = folder
        """The path that is being worked on."""
        self.free: int | None = None
        """Bytes, where that is what an error is about."""
        self._folder = folder
        self._check = check
        self._files: list[str] = []
        """To be removed if this does not succeed."""
        self._made_folder = False

    def write(
        self, rank: int, sources: Sequence[ByteSource], sidecar: Callable[[tuple[DataFile, ...]], bytes]
    ) -> WrittenShard:
        self._check()
        self._make_folder()
        names = [data_name(rank, number) for number in range(len(sources))]
        self._clear([*names, data_name(rank, len(names)), sidecar_name(rank)])
        self._check_space(sum(source.size for source in sources))
        files = tuple(self._write_data(name, source) for name, source in zip(names, sources, strict=True))
        summary = sidecar(files)
        self._write_temporary(sidecar_name(rank), ByteMemory(summary))
        self._check()
        for name in (*names, sidecar_name(rank)):
            self._rename(name)
        self.at = self._folder
        sync_folder(self._folder)
        return WrittenShard(files, digest_of(summary))

    def undo(self) -> str:
        """Remove everything that was made; what cannot be removed is named, for the end of an error's text."""
        left: list[str] = []
        for path in reversed(self._files):
            try:
                os.unlink(path)
            except FileNotFoundError:
                continue
            except OSError as error:
                left.append(f"{path} ({name_of(error)})")
        if self._made_folder:
            with suppress(OSError):
                os.rmdir(self._folder)
        return f"; left behind: {', '.join(left)}" if left else ""

    # ---- folders --------------------------------------------------------------------------------------------

    def _make_folder(self) -> None:
        made: list[str] = []
        path = self._folder
        while not os.path.isdir(path) and path not in ("", "/"):
            made.append(path)
            path = os.path.dirname(path)
        os.makedirs(self._folder, exist_ok=True)
        self._made_folder = bool(made)
        for each in made:
            sync_folder(os.path.dirname(each) or ".")

    def _clear(self, names: Sequence[str]) -> None:
        for name in names:
            for path in (self._path(name), self._temporary(name)):
                self.at = path
                with suppress(FileNotFoundError):
                    os.unlink(path)
        self.at = self._folder

    def _check_space(self, needed: int) -> None:
        """Only a hint: quotas and single targets of a parallel file system are not seen, and some systems tell none."""
        # Of the parent: the folder may be gone again, see `_create`.
        found = os.statvfs(os.path.dirname(self._folder) or ".")
        self.free = found.f_bavail * found.f_frsize
        if found.f_blocks and self.free < needed:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    # ---- files ----------------------------------------------------------------------------------------------

    def _path(self, name: str) -> str:
        return os.path.join(self._folder, name)

    def _temporary(self, name: str) -> str:
        return os.path.join(self._folder, f".{name}.tmp")

    def _rename(self, name: str) -> None:
        self.at = self._path(name)
        self._files.append(self.at)
        os.rename(self._temporary(name), self.at)

    def _create(self, name: str) -> int:
        self.at = self._temporary(name)
        self._files.append(self.at)
        for _ in range(_OUR_FOLDER_TRIES):
            try:
                return os.open(self.at, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
            except FileNotFoundError:
                # Another rank's attempt failed and took the folder, empty as it was, with it.
                os.makedirs(self._folder, exist_ok=True)
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

    def _write_data(self, name: str, source: ByteSource) -> DataFile:
        return DataFile(source.size, self._write_temporary(name, source))

    def _write_temporary(self, name: str, source: ByteSource) -> tuple[int, ...]:
        """The digests of its chunks."""
        file = self._create(name)
        try:
            reserve(file, 0, source.size, grow=True)
            digests = self._copy(file, source)
            os.fsync(file)
        except BaseException:
            os.close(file)
            raise
        # NFS tells of a full quota here.
        os.close(file)
        return digests

    def _copy(self, file: int, source: ByteSource) -> tuple[int, ...]:
        digests: list[int] = []
        at, overlaps = 0, len(os.sched_getaffinity(0)) >= CORES_TO_OVERLAP
        for chunk in source.chunks():
            self._check()
            digests.append(_write_hashed(file, chunk, at))
            nbytes = sum(map(len, chunk))
            if overlaps:
                start_writing(file, at, nbytes)
            at += nbytes
        return tuple(digests)


def _write_hashed(file: int, chunk: Sequence[memoryview], at: int) -> int:
    """Write a chunk at offset `at` and return its digest."""
    digest = xxh3_64()
    for view in chunk:
        for begin in range(0, len(view), PIECE):
            piece = view[begin : begin + PIECE]
            digest.update(piece)
            done = 0
            while done < len(piece):
                done += os.pwrite(file, piece[done:], at + begin + done)
        at += len(view)
    return digest.intdigest()


def name_of(error: OSError) -> str:
    """`ENOSPC, No space left on device`"""
    return f"{errno.errorcode.get(error.errno or 0, 'error')}, {error.strerror or error}"


def _explain(error: OSError, attempt: _Attempt, sources: Sequence[ByteSource]) -> str:
    text = f"{attempt.at}: {name_of(error)}; {sum(source.size for source in sources)} bytes are to be written"
    if error.errno in FULL and attempt.free is not None:
        text += f", {attempt.free} were free when this began"
    if error.errno == errno.EDQUOT:
        text += "; the quota of this user, group or project is used up"
    return text
