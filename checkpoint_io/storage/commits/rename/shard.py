"""Writes one shard to one directory atomically.

Rules:
- Space is reserved before the first write, so a full disk fails at once. On tmpfs, the memory budget applies too.
  The free space that `statvfs` reports refuses nothing, because it may be that of a soft quota.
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
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from xxhash import xxh3_64

from .....protocol.host.files import FULL, reserve, start_writing, sync_directory
from .....protocol.host.mounts import mount_of
from .....protocol.host.private_tier import secure
from ....format.names import data_name, sidecar_name
from ....format.sidecar import CHUNK, DataFile, digest_of
from ....memory_budget import MEMORY_KINDS, STRIDE, tmpfs_shortage
from ..shard import ByteMemory, ByteSource, ShardRequest, ShardUnwritable, WrittenShard, name_of

PIECE = 256 << 10
"""Bytes hashed and written at a time. This fits in the L2 cache of any server core."""
NETWORK_KINDS = ("lustre", "nfs", "gpfs", "beegfs", "ceph", "wekafs", "panfs", "cifs", "smb", "fuse", "virtiofs", "9p")
"""How the types of network file systems begin."""
SYNC_BYTES = 64 * CHUNK
CORES_TO_OVERLAP = 3
"""The cores needed for early writeback: for the trainer, the writer and the disk driver. With two, it cost the training
loop 83 to 110 ms per 256 MiB instead of 62, and made the checkpoint durable less than 10 % sooner."""
_CREATE_TRIES = 5


def write_shard(directory: str, request: ShardRequest) -> WrittenShard:
    """See `StoredCheckpoint.write_shard`."""
    attempt = _Attempt(directory, request)
    try:
        return attempt.write()
    except OSError as error:
        left_behind = attempt.undo()
        raise ShardUnwritable(attempt.explain(error) + left_behind, error.errno or 0) from error
    except BaseException:
        attempt.undo()
        raise


class _Attempt:
    """One attempt to write a shard, and what it takes to undo or explain a failure."""

    def __init__(self, directory: str, request: ShardRequest) -> None:
        self._directory = directory
        self._request = request
        self._file_system = ""
        """The type of the file system."""
        self._current = directory
        """The path that is being worked on."""
        self._free: int | None = None
        """The free bytes on the file system at the start."""
        self._to_remove: list[str] = []
        """The files to remove on failure."""
        self._made_directory = False

    def write(self) -> WrittenShard:
        request = self._request
        data_names = [data_name(request.rank, number) for number in range(len(request.sources))]
        sidecar_file = sidecar_name(request.rank)
        request.check()
        self._make_directory()
        mount = mount_of(Path(self._directory).resolve())
        if mount is not None:
            self._file_system = mount.kind
        surplus = data_name(request.rank, len(data_names))  # an earlier attempt may have had one more file
        self._remove_earlier_attempt([*data_names, surplus, sidecar_file])
        self._note_free_space()

        files: list[DataFile] = []
        for name, source in zip(data_names, request.sources, strict=True):
            files.append(self._write_temporary(name, source))
        sidecar = request.sidecar(tuple(files))
        self._write_temporary(sidecar_file, ByteMemory(sidecar))

        request.check()
        for name in (*data_names, sidecar_file):
            self._rename(name)
        self._current = self._directory
        sync_directory(self._directory)
        return WrittenShard(tuple(files), digest_of(sidecar))

    def undo(self) -> str:
        """Remove all that this attempt to write a shard created. Return an error suffix that names any files left."""
        left: list[str] = []
        for path in reversed(self._to_remove):
            try:
                os.unlink(path)
            except FileNotFoundError:
                continue
            except OSError as error:
                left.append(f"{path} ({name_of(error)})")
        if self._made_directory:
            with suppress(OSError):
                os.rmdir(self._directory)
        if not left:
            return ""
        return f"; left behind: {', '.join(left)}"

    def explain(self, error: OSError) -> str:
        """Return a message that names the path, the cause and the sizes."""
        text = f"{self._current}: {name_of(error)}; {self._request.nbytes} bytes are to be written"
        if error.errno in FULL and self._free is not None:
            text += f", {self._free} were free when this began"
        if error.errno == errno.EDQUOT:
            text += "; the quota of this user, group or project is used up"
        return text

    # ---- directories ----------------------------------------------------------------------------------------

    def _make_directory(self) -> None:
        secure(self._directory)
        made: list[str] = []
        path = self._directory
        while not os.path.isdir(path) and path not in ("", "/"):
            made.append(path)
            path = os.path.dirname(path)
        os.makedirs(self._directory, exist_ok=True)
        self._made_directory = bool(made)
        for directory in made:
            sync_directory(os.path.dirname(directory) or ".")

    def _remove_earlier_attempt(self, names: Sequence[str]) -> None:
        for name in names:
            for path in (self._path(name), self._temporary(name)):
                self._current = path
                with suppress(FileNotFoundError):
                    os.unlink(path)
        self._current = self._directory

    def _note_free_space(self) -> None:
        # Query the parent, because the directory may have been removed again; see `_create`.
        found = os.statvfs(os.path.dirname(self._directory) or ".")
        self._free = found.f_bavail * found.f_frsize

    # ---- files ----------------------------------------------------------------------------------------------

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def _temporary(self, name: str) -> str:
        return os.path.join(self._directory, f".{name}.tmp")

    def _rename(self, name: str) -> None:
        self._current = self._path(name)
        self._to_remove.append(self._current)
        os.rename(self._temporary(name), self._current)

    def _create(self, name: str) -> int:
        self._current = self._temporary(name)
        self._to_remove.append(self._current)
        for _ in range(_CREATE_TRIES):
            try:
                return os.open(self._current, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
            except FileNotFoundError:
                # Another rank's failed attempt removed the empty directory.
                os.makedirs(self._directory, exist_ok=True)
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
        if self._file_system not in MEMORY_KINDS or size <= PIECE:
            reserve(file, 0, size, grow=True)
            return
        for at in range(0, size, STRIDE):
            self._check_budget(file, size, size - at)
            reserve(file, at, min(STRIDE, size - at), grow=True)
            self._request.advance(0)
        self._check_budget(file, size, 0)  # other ranks may have passed their last check at the same time

    def _check_budget(self, file: int, size: int, missing: int) -> None:
        if why := tmpfs_shortage(file, size, missing, is_optional=self._request.is_optional):
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)}: {why}")

    def _copy(self, file: int, source: ByteSource) -> tuple[int, ...]:
        digests: list[int] = []
        at = 0
        overlaps = len(os.sched_getaffinity(0)) >= CORES_TO_OVERLAP
        for chunk in source.chunks():
            self._request.check()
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
        digest = xxh3_64()
        for piece in self._pieces(chunk):
            digest.update(piece)
            done = 0
            while done < len(piece):
                count = os.pwrite(file, piece[done:], at + done)
                self._request.advance(count)
                done += count
            at += done
        return digest.intdigest()

    def _pieces(self, chunk: Sequence[memoryview]) -> Sequence[memoryview]:
        """Divide a chunk into the pieces that are hashed and written at a time."""
        if not self._file_system.startswith(NETWORK_KINDS):
            return [view[begin : begin + PIECE] for view in chunk for begin in range(0, len(view), PIECE)]
        if len(chunk) == 1:
            return chunk
        return [memoryview(b"".join(chunk))]
