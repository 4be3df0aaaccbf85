"""Writes one shard to one directory atomically.

Rules:
- Space is reserved before the first write, so a full disk fails at once. On tmpfs, the memory budget applies too.
- A file has a temporary name until it is synced. The sidecar is renamed last; without it the files are not a shard.
- Files of an earlier attempt are deleted rather than overwritten, because a process that is stuck in the kernel may
  still have them open.
- On any failure all files of the attempt are removed, and the error names the path, the cause and the sizes.
- Writeback of each chunk starts at once (sync_file_range), which measured 1.4 times as fast as a single final fsync.
  This is skipped if the disk's work would take the trainer's core.
- Data is written while it is still in the CPU cache from hashing, which leaves memory bandwidth to the trainer.
  Network file systems get whole chunks instead: Lustre, for example, bypasses the page cache only from 2 MiB on.
- A large file is synced at intervals. Otherwise the last sync could take minutes without any sign of progress.
"""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from xxhash import xxh3_64, xxh3_64_intdigest

from ...protocol.host.files import FULL, reserve, start_writing, sync_directory
from ...protocol.host.mounts import mount_of
from ...protocol.host.urls import is_store_url
from ..format.names import data_name, sidecar_name
from ..format.sidecar import CHUNK, DataFile, digest_of
from ..memory_budget import MEMORY_KINDS, STRIDE, tmpfs_shortage
from ..storage.location import location_of
from ..storage.objects import ObjectPath
from .shard_upload import ShardUpload

PIECE = 256 << 10
"""Bytes hashed and written at a time. This fits in the L2 cache of any server core."""
NETWORK_KINDS = ("lustre", "nfs", "gpfs", "beegfs", "ceph", "wekafs", "panfs", "cifs", "smb", "fuse", "virtiofs", "9p")
"""How the types of network file systems begin."""
SYNC_BYTES = 64 * CHUNK
CORES_TO_OVERLAP = 3
"""The cores needed for early writeback: for the trainer, the writer and the disk driver. With two, it cost the training
loop 83 to 110 ms per 256 MiB instead of 62, and made the checkpoint durable less than 10 % sooner."""
_OUR_FOLDER_TRIES = 5


class ShardUnwritable(Exception):
    """The shard could not be written. No files are left unless the message names them. `code` is the errno, or 0."""

    def __init__(self, why: str, code: int = 0) -> None:
        super().__init__(why)
        self.code = code


class DamagedCopy(Exception):
    """The local file that was being copied is corrupt or unreadable."""


class ByteMemory:
    """The concatenation of buffers in memory, such as parts of a staging buffer."""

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
    """The first `size` bytes of an existing data file, verified as they are read.

    The file is opened at once, because its directory may be pruned before the copy starts.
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


class ByteSource(Protocol):
    """A file's bytes."""

    size: int

    def chunks(self) -> Iterator[Sequence[memoryview]]:
        """Yield CHUNK bytes at a time, in views that are valid until the next chunk is requested."""
        ...


class WrittenShard(NamedTuple):
    """The data files of a written shard, and the digest of its sidecar."""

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
    advance: Callable[[int], None] = lambda nbytes: None,
    *,
    is_optional: bool = False,
) -> WrittenShard:
    """Write one data file per source into `folder`, and then the sidecar that `sidecar` builds for those files.

    `check` is called between chunks, and may raise to end the attempt. `advance` receives the size of each write.
    See `tmpfs_shortage` for `is_optional`. Raises ShardUnwritable, DamagedCopy.
    """
    if is_store_url(folder) and isinstance(store := location_of(folder), ObjectPath):
        return _upload(ShardUpload(store, rank, check, advance), sources, sidecar)
    attempt = _Attempt(folder, check, advance, is_optional)
    try:
        return attempt.write(rank, sources, sidecar)
    except OSError as error:
        left = attempt.undo()
        raise ShardUnwritable(_explain(error, attempt, sources) + left, error.errno or 0) from error
    except BaseException:
        attempt.undo()
        raise


def _upload(
    upload: ShardUpload, sources: Sequence[ByteSource], sidecar: Callable[[tuple[DataFile, ...]], bytes]
) -> WrittenShard:
    try:
        with upload:
            files = tuple(
                upload.add_file(each.chunks(), each.size, is_reused=not isinstance(each, ByteMemory))
                for each in sources
            )
            upload.finish(summary := sidecar(files))
    except OSError as error:
        raise ShardUnwritable(str(error), error.errno or 0) from error
    return WrittenShard(files, digest_of(summary))


class _Attempt:
    def __init__(
        self, folder: str, check: Callable[[], None], advance: Callable[[int], None], is_optional: bool
    ) -> None:
        self.at = folder
        """The path that is being worked on."""
        self.free: int | None = None
        """The free bytes on the file system at the start, for error messages."""
        self._folder = folder
        self._check = check
        self._advance = advance
        self._is_optional = is_optional
        self._kind = ""
        """The type of the file system."""
        self._files: list[str] = []
        """The files to remove on failure."""
        self._made_folder = False

    def write(
        self, rank: int, sources: Sequence[ByteSource], sidecar: Callable[[tuple[DataFile, ...]], bytes]
    ) -> WrittenShard:
        self._check()
        self._make_folder()
        self._kind = mount.kind if (mount := mount_of(Path(self._folder).resolve())) else ""
        names = [data_name(rank, number) for number in range(len(sources))]
        self._clear([*names, data_name(rank, len(names)), sidecar_name(rank)])
        self._check_space(sum(source.size for source in sources))
        files = tuple(self._write_temporary(name, source) for name, source in zip(names, sources, strict=True))
        summary = sidecar(files)
        self._write_temporary(sidecar_name(rank), ByteMemory(summary))
        self._check()
        for name in (*names, sidecar_name(rank)):
            self._rename(name)
        self.at = self._folder
        sync_directory(self._folder)
        return WrittenShard(files, digest_of(summary))

    def undo(self) -> str:
        """Remove all that this attempt to write a shard created. Return an error suffix that names any files left."""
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

    # ---- directories ----------------------------------------------------------------------------------------

    def _make_folder(self) -> None:
        made: list[str] = []
        path = self._folder
        while not os.path.isdir(path) and path not in ("", "/"):
            made.append(path)
            path = os.path.dirname(path)
        os.makedirs(self._folder, exist_ok=True)
        self._made_folder = bool(made)
        for each in made:
            sync_directory(os.path.dirname(each) or ".")

    def _clear(self, names: Sequence[str]) -> None:
        for name in names:
            for path in (self._path(name), self._temporary(name)):
                self.at = path
                with suppress(FileNotFoundError):
                    os.unlink(path)
        self.at = self._folder

    def _check_space(self, needed: int) -> None:
        """Check free space, best effort: quotas and single targets of parallel file systems are not visible."""
        # Query the parent, because the directory may have been removed again; see `_create`.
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
                # Another rank's failed attempt removed the empty directory.
                os.makedirs(self._folder, exist_ok=True)
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

    def _write_temporary(self, name: str, source: ByteSource) -> DataFile:
        """Write and sync a file under its temporary name."""
        file = self._create(name)
        try:
            self._reserve(file, source.size)
            digests = self._copy(file, source)
            os.fsync(file)
        finally:
            os.close(file)  # NFS reports an exceeded quota here
        return DataFile(source.size, digests)

    def _reserve(self, file: int, size: int) -> None:
        if self._kind not in MEMORY_KINDS or size <= PIECE:
            reserve(file, 0, size, grow=True)
            return
        for at in range(0, size, STRIDE):
            self._check_budget(file, size, size - at)
            reserve(file, at, min(STRIDE, size - at), grow=True)
            self._advance(0)
        self._check_budget(file, size, 0)  # other ranks may have passed their last check at the same time

    def _check_budget(self, file: int, size: int, missing: int) -> None:
        if why := tmpfs_shortage(file, size, missing, is_optional=self._is_optional):
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)}: {why}")

    def _copy(self, file: int, source: ByteSource) -> tuple[int, ...]:
        digests: list[int] = []
        at, overlaps = 0, len(os.sched_getaffinity(0)) >= CORES_TO_OVERLAP
        for chunk in source.chunks():
            self._check()
            digests.append(self._write_hashed(file, chunk, at))
            nbytes = sum(map(len, chunk))
            if overlaps:
                start_writing(file, at, nbytes)
            at += nbytes
            if at % SYNC_BYTES == 0:
                os.fdatasync(file)
        return tuple(digests)

    def _write_hashed(self, file: int, chunk: Sequence[memoryview], at: int) -> int:
        """Write a chunk at offset `at` and return its digest."""
        if self._kind.startswith(NETWORK_KINDS):
            pieces = chunk if len(chunk) == 1 else [memoryview(b"".join(chunk))]
        else:
            pieces = [view[begin : begin + PIECE] for view in chunk for begin in range(0, len(view), PIECE)]
        digest = xxh3_64()
        for piece in pieces:
            digest.update(piece)
            done = 0
            while done < len(piece):
                count = os.pwrite(file, piece[done:], at + done)
                self._advance(count)
                done += count
            at += done
        return digest.intdigest()


def name_of(error: OSError) -> str:
    """Format an error like `ENOSPC, No space left on device`."""
    return f"{errno.errorcode.get(error.errno or 0, 'error')}, {error.strerror or error}"


def _explain(error: OSError, attempt: _Attempt, sources: Sequence[ByteSource]) -> str:
    text = f"{attempt.at}: {name_of(error)}; {sum(source.size for source in sources)} bytes are to be written"
    if error.errno in FULL and attempt.free is not None:
        text += f", {attempt.free} were free when this began"
    if error.errno == errno.EDQUOT:
        text += "; the quota of this user, group or project is used up"
    return text
