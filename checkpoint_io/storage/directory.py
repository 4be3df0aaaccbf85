"""`Storage` on a mounted file system."""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO

from ...protocol.host.directory_trial import check_writable
from ...protocol.host.files import delete_tree, new_file, read_at, remove_file, sync_directory, write_atomic
from .interface import FileInfo


class DirectoryStorage:
    """Implements `Storage` for a path."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def names(self) -> list[str]:
        with os.scandir(self._path) as entries:
            return sorted(entry.name for entry in entries)

    def stat(self) -> FileInfo:
        status = self._path.stat()
        return FileInfo(status.st_size, status.st_mtime)

    def open(self) -> "_OpenFile":
        return _OpenFile(self._path)

    def write(self, data: bytes, *, replace: bool = True, guard: Callable[[], None] | None = None) -> None:
        write_atomic(self._path, data, replace=replace, guard=guard)

    def new_file(self) -> AbstractContextManager[BinaryIO]:
        return new_file(self._path)

    def make(self) -> None:
        os.makedirs(self._path, exist_ok=True)

    def sync(self) -> None:
        sync_directory(self._path)

    def remove(self) -> None:
        remove_file(self._path)

    def delete(self) -> list[str]:
        return delete_tree(self._path)

    def check(self) -> str:
        return check_writable(self._path)


class _OpenFile:
    """Implements `OpenFile`. It is also closed when the last reference goes, so an interrupt cannot leak it."""

    _descriptor = -1

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    @property
    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def read_at(self, nbytes: int, at: int) -> bytes:
        return read_at(self._descriptor, nbytes, at)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    __del__ = close
