"""Crash-safe file operations: a crash at any moment leaves either the old state or the new one.

A file is written under a temporary name, synced and renamed. A directory is deleted by first renaming it to a trash
name and then emptying it. A new name is durable once its parent directory is synced. Leftovers of a killed process have
names that start with `NEW` or `TRASH`, and a later cleanup of the directory removes them.
"""

import ctypes
import errno
import os
import re
import secrets
import shutil
import stat
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from .mounts import mount_of

NEW = ".new-"
"""Name prefix of temporary files that are being written."""
TRASH = ".trash-"
"""Name prefix of files and directories that are being deleted."""
_LEFTOVER = re.compile(r"\.(new|trash)-[0-9a-f]{8}-.+|\.trash-trial-.+")

WRITE_ATTEMPTS = 5
"""Maximum attempts to write a file whose temporary file is deleted by a concurrent cleanup."""

FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
"""Error numbers for a full file system or an exhausted quota."""

_DISCONNECTED = frozenset({errno.ENOTCONN, errno.ESHUTDOWN, errno.ECOMM, errno.ECONNRESET, errno.ECONNABORTED})
_UNREACHABLE = frozenset({errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH, errno.ECONNREFUSED})

OUTAGE = _DISCONNECTED | _UNREACHABLE | {errno.EIO, errno.EREMOTEIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN}
"""Error numbers that may pass by themselves. A job waits for that, and never ends for good because of one."""

UNWRITABLE = FULL | {errno.EROFS}
"""Error numbers of a file system that can only be read at present."""

TRANSIENT = OUTAGE | UNWRITABLE | {errno.EKEYREJECTED, errno.ENXIO}
"""Outages, and errors that last until someone frees space, or corrects a mount, the credentials or a store's address.

A running job waits for these too, because it has work to lose. A first start refuses them. All others are final.
"""

_UNSUPPORTED = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
"""Error numbers for a system call that the file system does not support."""


def is_leftover(name: str) -> bool:
    """Whether perdure has given this name to a temporary file. A user's `.new-config` has only the prefix."""
    return _LEFTOVER.fullmatch(name) is not None


def may_pass(error: Exception) -> bool:
    return isinstance(error, OSError) and error.errno in TRANSIENT


# ---- files ----------------------------------------------------------------------------------------------------


@contextmanager
def new_file(
    path: Path, mode: int = 0o644, *, replace: bool = True, alone: bool = False, guard: Callable[[], None] | None = None
) -> Generator[BinaryIO]:
    """Yield a file that becomes `path` at the end of the block, either complete and synced or not at all.

    Args:
        mode: The file's permissions.
        replace: Whether to replace an existing file. If False, an existing file raises FileExistsError.
        alone: Whether the caller is the only writer of `path`. The temporary name is then fixed, so killed writers
            leave at most one temporary file behind.
        guard: Called immediately before the file gets its name, which it prevents by raising.
    """
    temporary = path.with_name(f".{path.name}.tmp" if alone else f"{NEW}{secrets.token_hex(4)}-{path.name}")
    if alone:
        remove_file(temporary)
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if guard is not None:
            guard()
        if replace:
            os.rename(temporary, path)
        else:
            _link(temporary, path)
    except BaseException:
        remove_file(temporary)
        raise


def _link(temporary: Path, path: Path) -> None:
    """Move `temporary` to `path` without replacing a file that another process has just created."""
    try:
        os.link(temporary, path)
    except FileExistsError:
        raise
    except OSError:
        # No hard links on this file system. If two processes race here, the later one replaces the other's file.
        if path.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None
        os.rename(temporary, path)
    else:
        remove_file(temporary)


def write_atomic(
    path: Path,
    data: bytes,
    mode: int = 0o644,
    *,
    replace: bool = True,
    alone: bool = False,
    guard: Callable[[], None] | None = None,
) -> None:
    """Atomically write `data` to `path`. The other arguments are those of `new_file`."""
    for tries_left in reversed(range(WRITE_ATTEMPTS)):
        try:
            with new_file(path, mode, replace=replace, alone=alone, guard=guard) as file:
                file.write(data)
            return
        except FileNotFoundError:
            # Another process's cleanup mistook the temporary file for a leftover.
            if not tries_left or not path.parent.is_dir():
                raise


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write all of `data`, continuing after short writes."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def read_at(descriptor: int, nbytes: int, at: int) -> bytes:
    """Read `nbytes` from offset `at`, continuing after short reads. The result is shorter if the file ends first."""
    parts: list[bytes] = []
    while nbytes and (part := os.pread(descriptor, nbytes, at)):
        parts.append(part)
        nbytes -= len(part)
        at += len(part)
    return b"".join(parts)


def remove_file(path: Path) -> None:
    """Remove `path`, ignoring errors. The next cleanup of the directory removes leftovers."""
    try:
        os.unlink(path)
    except OSError:
        pass


# ---- directories ----------------------------------------------------------------------------------------------


def sync_directory(path: str | Path) -> None:
    """Fsync the directory `path`, making creations, renames and deletions in it durable. Raises OSError."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    except OSError as error:
        # Some network file systems neither support nor need fsync on directories.
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(directory)


def rename_durably(old: Path, new: Path) -> None:
    """Rename a file or directory and make the new name durable. Raises OSError."""
    os.rename(old, new)
    sync_directory(new.parent)


def delete_tree(path: Path) -> list[str]:
    """Delete a directory or file and return any error messages. The name disappears atomically, before the contents."""
    trash = path
    if not path.name.startswith(TRASH):
        trash = path.with_name(f"{TRASH}{secrets.token_hex(4)}-{path.name}")
        try:
            os.rename(path, trash)
        except FileNotFoundError:
            return []
        except OSError as error:
            return [f"{path} cannot be deleted: {error}"]
    errors: list[tuple[object, BaseException]] = []
    try:
        if stat.S_ISDIR(os.lstat(trash).st_mode):
            shutil.rmtree(trash, onexc=lambda _, failed, error: errors.append((failed, error)))
        else:
            os.unlink(trash)
    except OSError as error:
        errors.append((trash, error))
    # A file is missing if another process is deleting the same tree.
    return [f"{name} cannot be deleted: {error}" for name, error in errors if not isinstance(error, FileNotFoundError)]


# ---- space ----------------------------------------------------------------------------------------------------

_KEEP_SIZE = 1
"""FALLOC_FL_KEEP_SIZE of <linux/falloc.h>."""

# os.posix_fallocate takes no flags, and falls back to writing every block if preallocation is unsupported.
_fallocate = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_fallocate.restype = ctypes.c_int


def reserve(fd: int, offset: int, length: int, *, grow: bool = False) -> bool:
    """Preallocate `length` bytes at `offset`. Return False if the file system cannot (NFS before 4.2, FAT).

    If `grow` is true, the file size is extended to include the range. Raises OSError if there is not enough space.
    """
    while _fallocate(fd, 0 if grow else _KEEP_SIZE, offset, length) != 0:
        code = ctypes.get_errno()
        if code in _UNSUPPORTED:
            return False
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return True


_sync_file_range = ctypes.CDLL(None).sync_file_range
_sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
_START_WRITING = 2
"""SYNC_FILE_RANGE_WRITE of <fcntl.h>."""


def start_writing(fd: int, offset: int = 0, length: int = 0) -> None:
    """Start writeback of a range (default: the whole file) to shorten a later fsync. Only fsync reports errors."""
    _sync_file_range(fd, offset, length, _START_WRITING)


def free_space(path: str | Path) -> int | None:
    """Return the free bytes of the file system of `path`, or None if it does not report them."""
    try:
        space = os.statvfs(path)
    except OSError:
        return None
    return space.f_bavail * space.f_frsize or None  # some file systems always report 0


def describe_space(path: Path) -> str:
    """Describe the file system of `path` and its free space, for an error message."""
    mount = mount_of(path.resolve())
    try:
        free = os.statvfs(mount.at if mount else path)
    except OSError as error:
        return f"the file system of {path} ({error.strerror})"
    where = f"{mount.kind} at {mount.at}" if mount else f"the file system of {path}"
    return f"{where}: {free.f_bavail * free.f_frsize} bytes and {free.f_favail} inodes free"
