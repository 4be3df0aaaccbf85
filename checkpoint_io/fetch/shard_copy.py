"""Copies a whole shard from another node to this node's local tier, for replication or for a rank that has moved.

Every byte is verified against the sidecar before any file gets its final name. The sidecar is renamed last, so a
partial transfer never looks like a shard.
"""

import contextlib
import errno
import fcntl
import os
import secrets
import select
import time
from collections.abc import Callable
from pathlib import Path

from ...protocol.checkpoints import SaveId
from ...protocol.host.files import start_writing, sync_directory, write_all
from ...protocol.host.mounts import mount_of
from ...protocol.host.private_tier import secure
from ...protocol.host.sockets import is_ready
from ...protocol.messages.shard_transfer import FILE_LIMIT, ReadSidecar, ShardName
from ...protocol.run_files.keys import JobKeys
from ..format.names import data_name, local_name, local_save, sidecar_name
from ..format.sidecar import CHUNK, BadFormat, DataFile, Sidecar, decode_sidecar
from ..memory_budget import MEMORY_KINDS, STRIDE, tmpfs_shortage
from .connection import Connection, FetchError

TEMPORARY = ".fetch-"
"""The name prefix of files that are being fetched. The fetching process holds a lock on them."""


class StoreError(FetchError):
    """This node could not store a shard, which may be intact at its source."""


def fetch_shard(
    address: str,
    keys: JobKeys | None,
    save: SaveId,
    rank: int,
    into: Path,
    deadline_s: float,
    *,
    wanted: int | None = None,
    on_progress: Callable[[int], None] | None = None,
    is_optional: bool = False,
) -> int:
    """Like `copy_shard`, over a new connection to the checkpoint daemon at `address`. Return the shard's byte count.

    wanted: a descriptor that cancels the transfer when it becomes readable, including by EOF.
    on_progress: with it, `deadline_s` limits the time for each chunk.
    """
    until = time.monotonic() + deadline_s

    def check() -> None:
        if wanted is not None and is_ready(wanted, select.POLLIN):
            raise FetchError("the transfer was cancelled")
        if time.monotonic() >= until:
            raise FetchError("the transfer timed out")

    def advance(nbytes: int) -> None:
        nonlocal until
        if on_progress is not None:
            until = time.monotonic() + deadline_s
            on_progress(nbytes)

    with contextlib.closing(Connection(address, keys)) as connection:
        connection.check = check
        return copy_shard(connection, ShardName(save, rank), into, advance, is_optional=is_optional).nbytes


def copy_shard(
    connection: Connection,
    shard: ShardName,
    into: Path,
    on_progress: Callable[[int], None],
    *,
    is_optional: bool = False,
) -> Sidecar:
    """Copy a shard, replacing existing files, and return its sidecar. Raises FetchError.

    into: this node's directory on the local tier, created if necessary.
    on_progress: receives the size of each chunk that is written.
    is_optional: see `tmpfs_shortage`.
    """

    def copy_file(number: int, file: DataFile, descriptor: int) -> None:
        mount = mount_of(into.resolve())
        uses_memory = mount is not None and mount.kind in MEMORY_KINDS
        buffer = memoryview(bytearray(min(CHUNK, file.size)))
        for at in range(0, file.size, CHUNK):
            if uses_memory and at % STRIDE == 0:
                _require_memory(descriptor, file.size, at, is_optional=is_optional)
            chunk = buffer[: file.size - at]
            connection.read_chunk(shard, number, file, [(at, chunk)])
            write_all(descriptor, chunk)
            start_writing(descriptor)  # so that the final sync, which shows no progress, is short
            on_progress(len(chunk))
        os.fsync(descriptor)

    data = connection.read(ReadSidecar(shard))
    try:
        sidecar = checked_sidecar(data, shard.save, shard.rank)
        secure(into)
        with _Temporaries(into / local_name(shard.save)) as files:
            for number, file in enumerate(sidecar.files):
                copy_file(number, file, files.new(data_name(shard.rank, number)))
            last = files.new(sidecar_name(shard.rank))
            write_all(last, data)
            os.fsync(last)
            files.rename_all()
    except BadFormat as error:
        raise FetchError(f"{connection.describe(shard)}: {error}") from None
    except OSError as error:
        raise StoreError(f"{connection.describe(shard)}: {error.strerror or error} ({into})") from None
    return sidecar


def _require_memory(descriptor: int, size: int, written: int, *, is_optional: bool) -> None:
    if why := tmpfs_shortage(descriptor, size, size - written, is_optional=is_optional):
        raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)}: {why}")


def sweep(directory: Path) -> int:
    """Remove the files that killed transfers left in the local directory `directory`, and return their number."""
    count = 0
    with contextlib.suppress(OSError), os.scandir(directory) as saves:
        for entry in saves:
            if local_save(entry.name) is not None and entry.is_dir(follow_symlinks=False):
                count += sum(_remove_abandoned(path) for path in Path(entry.path).glob(f"{TEMPORARY}*"))
    return count


def checked_sidecar(data: bytes, save: SaveId, rank: int) -> Sidecar:
    """Decode a sidecar that another node has sent for this shard. Raises BadFormat."""
    sidecar = decode_sidecar(data)
    if (sidecar.save, sidecar.rank) != (save, rank):
        raise BadFormat(f"its sidecar is that of shard {sidecar.rank} of {sidecar.save}")
    if len(sidecar.files) > FILE_LIMIT or any(
        file.size < 0 or len(file.digests) != -(-file.size // CHUNK) for file in sidecar.files
    ):
        raise BadFormat("its sidecar has an invalid file list")
    return sidecar


# ---- local files ----------------------------------------------------------------------------------------------


class _Temporaries:
    """Temporary files in one directory, each locked while it is open.

    On exit, files that were not renamed are removed, and so is the directory if it is empty.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._files: list[tuple[int, Path, str]] = []

    def __enter__(self) -> "_Temporaries":
        return self

    def new(self, name: str) -> int:
        """Create a temporary file that will be renamed to `name`, and return its descriptor."""
        while True:
            path = self._directory / f"{TEMPORARY}{name}.{secrets.token_hex(8)}"
            # Another failed transfer may have removed the empty directory.
            self._directory.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
                self._files.append((descriptor, path, name))
                with contextlib.suppress(OSError):  # on a file system without locks, no sweep removes the file
                    fcntl.flock(descriptor, fcntl.LOCK_EX)  # only a sweep can hold it, for a moment
                if os.fstat(descriptor).st_nlink:
                    return descriptor
                # A sweep removed the file as abandoned before it was locked.
                os.close(self._files.pop()[0])

    def rename_all(self) -> None:
        """Give the files their final names, in order of creation."""
        for _, path, name in self._files:
            os.replace(path, self._directory / name)
        sync_directory(self._directory)

    def __exit__(self, *_: object) -> None:
        for descriptor, path, _name in self._files:
            with contextlib.suppress(OSError):
                path.unlink()  # a renamed file no longer has this path
            os.close(descriptor)
        with contextlib.suppress(OSError):
            self._directory.rmdir()


def _remove_abandoned(path: Path) -> bool:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        path.unlink()
        return True
    except OSError:
        return False  # a live transfer holds the lock
    finally:
        os.close(descriptor)
