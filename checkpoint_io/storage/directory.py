"""`Storage` on a mounted file system."""

import errno
import os
import secrets
import tempfile
from collections.abc import Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from ...protocol.host.directory_trial import TRIAL, check_writable
from ...protocol.host.files import (
    FULL,
    delete_tree,
    free_space,
    new_file,
    read_at,
    remove_file,
    rename_durably,
    reserve,
    start_writing,
    sync_directory,
    write_all,
    write_atomic,
)
from ...protocol.host.limited_reads import RECORD_LIMIT, read_limited
from ...protocol.host.mounts import mount_of
from ...protocol.host.text import clean, size
from ..memory_budget import MEMORY_KINDS
from .claim_file import LockedClaimFile
from .interface import (
    ClaimFile,
    FileInfo,
    Guard,
    ReadInto,
    SmallFileReader,
    Storage,
    Wording,
    WriteFile,
)

THREADS = 8
"""Threads that hide the latency of reading many small files from a shared file system."""

_WRITE_BYTES = 128 << 10
"""The size of a write, as in `cp`. Larger ones fill the page cache with huge pages, which took ten times as long in a
virtual machine."""

_LINK_PREFIX = "save="
"""Begins a note that is stored as a symbolic link, so that other programs do not follow the link."""

LARGEST_TRIAL_BYTES = 128 << 30
"""A file of a parallel file system may have to fit on one target, so the failure of a larger one proves nothing."""


class DirectoryStorage:
    """Implements `Storage` for a path."""

    def __init__(self, path: Path) -> None:
        self._path = path

    # ---- the place --------------------------------------------------------------------------------------------

    wording = Wording(
        requirement="the directory must be writable",
        remedy="make it writable for this user, choose another directory",
        not_found="is not a directory on this machine",
        absent="does not exist on this machine",
    )

    def mounted_path(self) -> Path | None:
        return self._path

    def real_path(self) -> str:
        return clean(os.path.realpath(self._path))

    def is_same(self, other: Storage) -> bool:
        if not isinstance(other, DirectoryStorage):
            return False
        ours = self._path.stat()
        theirs = other._path.stat()
        # Two mounts of one directory may have different device numbers.
        is_alias = (ours.st_ino, ours.st_ctime_ns) == (theirs.st_ino, theirs.st_ctime_ns)
        return is_alias or os.path.samestat(ours, theirs)

    # ---- reading a file ---------------------------------------------------------------------------------------

    def stat(self) -> FileInfo:
        status = self._path.stat()
        return FileInfo(status.st_size, status.st_mtime)

    def open(self) -> "OpenDescriptor":
        return OpenDescriptor(self._path)

    def reads_at_once(self, busy_cores: int) -> int:
        return busy_cores

    def read_limited(self, limit: int = RECORD_LIMIT) -> bytes:
        return read_limited(self._path, limit)

    def read_note(self) -> str:
        if self._path.is_symlink():
            return os.readlink(self._path).removeprefix(_LINK_PREFIX)
        try:
            return os.fsdecode(read_limited(self._path)).strip()
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return ""

    # ---- writing a file ---------------------------------------------------------------------------------------

    def write(self, data: bytes, *, replace: bool = True, guard: Guard | None = None) -> None:
        write_atomic(self._path, data, replace=replace, guard=guard)

    def write_own(self, data: bytes, *, sync: bool = True) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with open(self._path.with_suffix(".new"), "wb") as file:
            file.write(data)
            if sync:
                file.flush()
                os.fsync(file.fileno())
        os.replace(file.name, self._path)

    def write_note(self, text: str) -> None:
        try:
            self.write(os.fsencode(text) + b"\n")
        except OSError:
            os.symlink(f"{_LINK_PREFIX}{text}", self._path)  # a full disk often has room for a symbolic link

    def new_file(self) -> AbstractContextManager[BinaryIO]:
        return new_file(self._path)

    def create_empty(self) -> None:
        with suppress(FileExistsError):
            os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))

    def claim_file(self) -> ClaimFile:
        return LockedClaimFile(self._path)

    def remove(self) -> None:
        remove_file(self._path)

    # ---- reading a directory ----------------------------------------------------------------------------------

    def names(self) -> list[str]:
        with os.scandir(self._path) as entries:
            return sorted(entry.name for entry in entries)

    def can_list(self) -> bool:
        return self._path.is_dir()

    def is_directory(self) -> bool:
        return self._path.is_dir()

    def is_vacant(self) -> bool:
        if self._path.is_dir():
            return not self.names()
        return not os.path.lexists(self._path)

    def rejects_writes(self) -> bool:
        if not self._path.exists():
            return False
        return not (self._path.is_dir() and os.access(self._path, os.W_OK))

    def small_file_reader(self) -> SmallFileReader:
        return _SmallFiles(self._path)

    def measure(self) -> FileInfo:
        nbytes = 0
        newest = 0.0
        with suppress(OSError):  # it is being deleted, or is unreadable, which a scan reports
            newest = self._path.stat().st_mtime
            with os.scandir(self._path) as entries:
                for entry in entries:
                    status = entry.stat(follow_symlinks=False)
                    nbytes += status.st_size
                    newest = max(newest, status.st_mtime)
        return FileInfo(nbytes, newest)

    def changed_at(self, witness: str) -> float:
        return self.stat().modified

    # ---- changing a directory ---------------------------------------------------------------------------------

    def make(self, *, parents: bool = True) -> None:
        if parents:
            os.makedirs(self._path, exist_ok=True)
        else:
            self._path.mkdir(exist_ok=True)

    @contextmanager
    def new_directory(self) -> Generator[WriteFile]:
        """An existing directory may be a mount point or a shell's working directory, so it is filled, not replaced."""
        final = self._path
        exists = final.is_dir()
        unfinished = (final if exists else final.parent) / f".exporting-{secrets.token_hex(4)}"
        names: list[str] = []

        def write(name: str, size: int, contents: Iterable[bytes]) -> None:
            path = unfinished / name
            path.parent.mkdir(parents=True, exist_ok=True)
            write_new_file(path, contents)
            for parent in Path(name).parents[:-1]:
                sync_directory(unfinished / parent)
            if (top := Path(name).parts[0]) not in names:
                names.append(top)

        try:
            unfinished.mkdir(parents=True)
            yield write
            sync_directory(unfinished)
            if exists:
                _move_files_up(unfinished, names)
            else:
                rename_durably(unfinished, final)
            sync_directory(final)
        finally:
            delete_tree(unfinished)

    def sync(self) -> None:
        sync_directory(self._path)

    def delete(self) -> list[str]:
        return delete_tree(self._path)

    def check(self, *, commits: bool = True) -> str | None:
        return check_writable(self._path, commits=commits) or None

    def free_space(self) -> int | None:
        return free_space(self._path)

    def check_space(self, needed_bytes: int) -> str | None:
        try:
            self.make()
            with tempfile.TemporaryFile(dir=self._path, prefix=TRIAL, buffering=0) as file:
                file.write(bytes(4096))
                os.fsync(file.fileno())
            free_bytes = free_space_below(self._path, needed_bytes)
        except OSError as error:
            return f"{self._path}: {error.strerror}"
        if free_bytes is not None:
            return f"{self._path} has {size(free_bytes)} free, and the last checkpoint took {size(needed_bytes)}"
        return None


def free_space_below(directory: Path, needed_bytes: int) -> int | None:
    """Return the free bytes in `directory` if it is certain that `needed_bytes` do not fit. Raises OSError.

    In a project's directory, Lustre, XFS and ext4 report the soft quota, beyond which writes still succeed. So only
    a reservation that fails is proof.
    """
    space = os.statvfs(directory)
    free_blocks = space.f_bavail if os.geteuid() else space.f_bfree
    free_bytes = free_blocks * space.f_frsize
    if not space.f_blocks or free_bytes >= needed_bytes:
        return None
    mount = mount_of(directory.resolve())
    if mount is not None and mount.kind in MEMORY_KINDS:
        return free_bytes  # a reservation would take the trainer's memory
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=TRIAL, buffering=0) as file:
            reserve(file.fileno(), 0, min(needed_bytes, LARGEST_TRIAL_BYTES))
    except OSError as error:
        if error.errno in FULL:
            return free_bytes
    return None


def write_new_file(path: Path, contents: Iterable[bytes | memoryview]) -> None:
    """Write and sync a file that must not exist yet. It is visible while it is incomplete."""
    with open(path, "xb", buffering=0) as file:
        for data in contents:
            for at in range(0, len(data), _WRITE_BYTES):
                write_all(file.fileno(), memoryview(data)[at : at + _WRITE_BYTES])
            start_writing(file.fileno(), file.tell() - len(data), len(data))
        os.fsync(file.fileno())


def _move_files_up(directory: Path, names: list[str]) -> None:
    """Move files from `directory` into its parent, which must hold nothing else."""
    parent = directory.parent
    if os.listdir(parent) != [directory.name]:
        raise FileExistsError(f"another process has written into {parent}")
    for name in names:
        os.rename(directory / name, parent / name)


class _SmallFiles:
    """Implements `SmallFileReader` with few system calls, because each releases the GIL."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def threads_for(self, count: int) -> int:
        return THREADS if count > THREADS else 0

    def read(self, name: str) -> bytes:
        return read_limited(f"{self._directory}/{name}")

    def size(self, name: str) -> int:
        return os.stat(f"{self._directory}/{name}").st_size


class OpenDescriptor:
    """Implements `OpenFile`. It is also closed when the last reference goes, so an interrupt cannot leak it."""

    _descriptor = -1

    def __init__(self, source: Path | int) -> None:
        """Open a path, or duplicate a file descriptor."""
        self._source = source
        if isinstance(source, int):
            self._descriptor = os.dup(source)
        else:
            self._descriptor = os.open(source, os.O_RDONLY)

    @property
    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def read_at(self, nbytes: int, at: int) -> bytes:
        return read_at(self._descriptor, nbytes, at)

    def prepare_range(self, begin: int, end: int) -> ReadInto:
        return self._read_into

    def _read_into(self, buffers: list[memoryview], at: int) -> int:
        try:
            return os.preadv(self._descriptor, buffers, at)
        except OSError as error:
            if error.errno == errno.ESTALE:  # the descriptor would stay stale for a caller that tries again
                reopened = OpenDescriptor(self._source)
                os.dup2(reopened._descriptor, self._descriptor, inheritable=False)
            raise

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        # Not an alias, because an interrupt recognises a finalizer by its name, and waits for it.
        self.close()
