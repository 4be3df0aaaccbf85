"""Changes files and folders so that a crash at any moment leaves either the old state or the new one.

A file is written as a draft, synced, and renamed. A folder is renamed to a name that marks it as deleted, and emptied
afterwards. A new name is durable once its folder is synced. What a killed process leaves behind has a name that begins
with `NEW` or `TRASH`.
"""

import ctypes
import errno
import os
import secrets
import stat
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from .mounts import mount_of

NEW = ".new-"
"""How the names of drafts begin."""
TRASH = ".trash-"
"""How the names of what is being deleted begin."""

SWEPT_TRIES = 5
"""How often a draft is written anew, if it is swept away."""

FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
"""Error numbers that mean 'no room': the file system's, or the user's quota."""

TRANSIENT = FULL | {errno.EIO, errno.ESTALE, errno.EROFS, errno.ETIMEDOUT}
"""Error numbers of a file system that may work again a little later."""

_NO_SUCH_CALL = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
"""Error numbers with which a file system says that it does not have a system call."""


# ---- files ----------------------------------------------------------------------------------------------------


@contextmanager
def new_file(path: Path, mode: int = 0o644, *, replace: bool = True, alone: bool = False) -> Generator[BinaryIO]:
    """A file to write into, which appears as `path` at the end of the block: with all its bytes on disk, or not at all.

    mode: its permissions
    replace: whether it may replace another file; else FileExistsError is raised if there is one
    alone: no other process writes this file at the same time. All drafts of it then have the same name, so that
        writers that are killed leave one draft behind at most.
    """
    draft = path.with_name(f".{path.name}.tmp" if alone else f"{NEW}{secrets.token_hex(4)}-{path.name}")
    if alone:
        remove_file(draft)
    try:
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode), "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if replace:
            os.rename(draft, path)
        else:
            _link(draft, path)
    except BaseException:
        remove_file(draft)
        raise


def _link(draft: Path, path: Path) -> None:
    """Give a draft its name, without replacing a file that another process has just made."""
    try:
        os.link(draft, path)
    except FileExistsError:
        raise
    except OSError:
        # This file system has no links. If two processes come here at once, the later one replaces the other's file.
        if path.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None
        os.rename(draft, path)
    else:
        remove_file(draft)


def write_atomic(path: Path, data: bytes, mode: int = 0o644, *, replace: bool = True, alone: bool = False) -> None:
    """Replace the content of `path` at once, or not at all. The arguments are those of `new_file`."""
    for tries_left in reversed(range(SWEPT_TRIES)):
        try:
            with new_file(path, mode, replace=replace, alone=alone) as file:
                file.write(data)
            return
        except FileNotFoundError:
            # Another process that swept the folder took the draft for one that was left behind.
            if not tries_left or not path.parent.is_dir():
                raise


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write all of `data`: one os.write may take less than it was given."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def remove_file(path: Path) -> None:
    """Remove `path` if that can be done; else the next sweep of the folder does it."""
    try:
        os.unlink(path)
    except OSError:
        pass


# ---- folders --------------------------------------------------------------------------------------------------


def sync_folder(path: str | Path) -> None:
    """Make durable what was made, renamed or deleted in the folder `path`. Raises OSError."""
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    except OSError as error:
        # Some network file systems have no fsync for folders, and need none.
        if error.errno not in _NO_SUCH_CALL:
            raise
    finally:
        os.close(folder)


def rename_durably(old: Path, new: Path) -> None:
    """Rename a file or folder, and make the new name durable. Raises OSError."""
    os.rename(old, new)
    sync_folder(new.parent)


def delete_tree(path: Path) -> list[str]:
    """Delete a folder or a file. Its name is gone at once, even if the content is not. Returns the errors, in words."""
    trash = path
    if not path.name.startswith(TRASH):
        trash = path.with_name(f"{TRASH}{secrets.token_hex(4)}-{path.name}")
        try:
            os.rename(path, trash)
        except FileNotFoundError:
            return []
        except OSError as error:
            return [f"{path} cannot be deleted: {error}"]
    problems: list[str] = []
    _remove(trash, problems)
    return problems


def _remove(path: Path, problems: list[str]) -> None:
    try:
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            os.unlink(path)
            return
        with os.scandir(path) as entries:
            names = [entry.name for entry in entries]
        for name in names:
            _remove(path / name, problems)
        os.rmdir(path)
    except FileNotFoundError:
        pass  # another process deletes the same tree
    except OSError as error:
        problems.append(f"{path} cannot be deleted: {error}")


# ---- space ----------------------------------------------------------------------------------------------------

_KEEP_SIZE = 1
"""FALLOC_FL_KEEP_SIZE of <linux/falloc.h>."""

# Not os.posix_fallocate: it has no flags, and writes to every block of a file system that cannot reserve.
_fallocate = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_fallocate.restype = ctypes.c_int


def reserve(fd: int, offset: int, length: int, *, grow: bool = False) -> bool:
    """Reserve disk space for `length` bytes at `offset`. False if this file system cannot (NFS before 4.2, FAT).

    grow: whether the file's size includes the new bytes from now on
    Raises OSError if there is no room.
    """
    while _fallocate(fd, 0 if grow else _KEEP_SIZE, offset, length) != 0:
        code = ctypes.get_errno()
        if code in _NO_SUCH_CALL:
            return False
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return True


_sync_file_range = ctypes.CDLL(None).sync_file_range
_sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
_START_WRITING = 2
"""SYNC_FILE_RANGE_WRITE of <fcntl.h>."""


def start_writing(fd: int, offset: int = 0, length: int = 0) -> None:
    """Hand these bytes to the disk, by default all, so that little is left for fsync. Only that reports errors."""
    _sync_file_range(fd, offset, length, _START_WRITING)


def describe_space(path: Path) -> str:
    """The file system of `path` and what is free on it, for an error message."""
    mount = mount_of(path.resolve())
    try:
        free = os.statvfs(mount.at if mount else path)
    except OSError as error:
        return f"the file system of {path} ({error.strerror})"
    where = f"{mount.kind} at {mount.at}" if mount else f"the file system of {path}"
    return f"{where}: {free.f_bavail * free.f_frsize} bytes and {free.f_favail} inodes free"
