"""Lets a warm-up create, write and delete files as usual, without changing any.

Each path has a *shadow* below the scratch directory. What the warm-up writes goes there, and what it reads comes from
there if it has written it. Deleting or renaming a real file succeeds and does nothing. Descriptors that were open for
writing before the warm-up, including stdout and stderr, lead to /dev/null meanwhile.
"""

import builtins
import ctypes
import fcntl
import io
import os
import posix
import stat
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from .confinement import WRITE_FLAGS, Confinement, is_exempt_code

READS = ("access", "chdir", "listdir", "lstat", "scandir", "stat")
CHANGES = ("chmod", "chown", "remove", "rmdir", "truncate", "unlink", "utime")
MOVES = ("link", "rename", "replace", "symlink")

Function = Callable[..., Any]


class ShadowFiles:
    """Redirects Python's file functions for as long as `confinement` is open."""

    def __init__(self, confinement: Confinement) -> None:
        self._confinement = confinement
        self._root = os.path.join(confinement.scratch, "files")

    def install(self) -> None:
        confinement = self._confinement
        for names, around in ((READS, self._read), (CHANGES, self._change), (MOVES, self._move)):
            for name in names:
                confinement.redirect(os, name, around)
        confinement.redirect(os, "mkdir", self._create)
        confinement.redirect(os, "open", self._open_descriptor)
        confinement.redirect(io, "open", self._open)
        confinement.redirect(builtins, "open", self._open)
        confinement.when_imported("torch.serialization", self._redirect_torch_save)
        confinement.when_imported("tensorboard.summary.writer.event_file_writer", self._close_event_writers)

    def _redirect_torch_save(self, module: Any) -> None:
        self._confinement.redirect(module, "_open_zipfile_writer", self._create)  # it opens the file in C++

    def _close_event_writers(self, module: Any) -> None:
        """Close TensorBoard's writers with the warm-up, because their threads open the file again for each event."""

        def create(original: Function, writer: Any, /, *args: Any, **kwargs: Any) -> None:
            original(writer, *args, **kwargs)
            self._confinement.callback(writer.close)

        self._confinement.wrap(module.EventFileWriter, "__init__", create)

    def _shadow(self, path: str) -> str:
        if self._confinement.is_private(path):
            return path
        return self._root + path

    def _to_write(self, path: str) -> str:
        """Return the path that the running code writes instead of the absolute `path`, and create its directory."""
        if self._confinement.is_private(path) or is_exempt_code():
            return path
        directory = os.path.dirname(path)
        if os.path.isdir(directory):
            os.makedirs(self._shadow(directory), exist_ok=True)
        return self._shadow(path)

    def _read(self, original: Function, path: Any = ".", *args: Any, **kwargs: Any) -> Any:
        if _is_path(path):
            real = _absolute(path, kwargs.get("dir_fd"))
            shadow = self._shadow(real)
            mode = _mode_of(shadow)
            if shadow != real and mode and not (stat.S_ISDIR(mode) and _mode_of(real)):
                path = shadow
        return original(path, *args, **kwargs)

    def _create(self, original: Function, path: Any, *args: Any, **kwargs: Any) -> Any:
        if _is_path(path):
            real = _absolute(path, kwargs.pop("dir_fd", None))
            path = real if os.path.isdir(real) and original is not posix.mkdir else self._to_write(real)
        return original(path, *args, **kwargs)

    def _change(self, original: Function, path: Any, *args: Any, **kwargs: Any) -> Any:
        if not _is_path(path):
            return original(path, *args, **kwargs)
        real = _absolute(path, kwargs.pop("dir_fd", None))
        changed = self._to_write(real)
        if changed != real and _mode_of(real) and not stat.S_ISREG(_mode_of(changed)):
            return None
        return original(changed, *args, **kwargs)

    def _move(self, original: Function, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        real = _absolute(dst, kwargs.pop("dst_dir_fd", None) or kwargs.pop("dir_fd", None))
        target = self._to_write(real)
        if original is posix.symlink:
            if is_exempt_code():  # a link could lead the warm-up's writes to a real file
                original(src, target, *args, **kwargs)
            return
        real_source = _absolute(src, kwargs.pop("src_dir_fd", None))
        source = self._to_write(real_source)
        if _mode_of(source) or not _mode_of(real_source):
            original(source, target, *args, **kwargs)

    def _open(self, original: Function, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("opener") is not None:
            return original(file, mode, *args, **kwargs)
        if set(mode).isdisjoint("wax+"):
            return self._read(original, file, mode, *args, **kwargs)
        return self._create(original, file, mode, *args, **kwargs)

    def _open_descriptor(self, original: Function, path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        if flags & WRITE_FLAGS:
            return self._create(original, path, flags, *args, **kwargs)
        return self._read(original, path, flags, *args, **kwargs)


def _is_path(value: object) -> bool:
    return isinstance(value, str | bytes | os.PathLike)


def _absolute(path: Any, directory: int | None) -> str:
    name = os.fsdecode(path)
    if directory is not None:
        name = os.path.join(os.readlink(f"/proc/self/fd/{directory}"), name)
    return os.path.abspath(name)


def _mode_of(path: str) -> int:
    """Return the mode of a file without any redirection, or 0 if there is none."""
    try:
        return posix.lstat(path).st_mode
    except (OSError, ValueError):
        return 0


def find_shared_file(run_directory: str) -> str:
    """Return a file that this process has opened for reading and writing, or mapped for writing, or an empty string.

    Native code can change such a file at any time, as with a database or `np.memmap`.
    """
    paths: list[str] = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor of the listing itself
            if descriptor > 2 and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR:
                paths.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    with open("/proc/self/maps", "rb") as maps:
        for line in maps:
            fields = os.fsdecode(line).rstrip("\n").split(maxsplit=5)
            if fields[1] == "rw-s":
                paths += fields[5:]
    ours = os.path.realpath(run_directory) + "/"
    return next((path for path in paths if stat.S_ISREG(_mode_of(path)) and not path.startswith(ours)), "")


def silence_output(confinement: Confinement, streams: Iterable[io.IOBase]) -> None:
    """Discard all output to the files that are open, until `confinement` is closed. `streams` may buffer some of it."""
    flush = partial(_flush, [sys.stdout, sys.stderr, *streams])
    flush()
    with open(os.devnull, "wb") as null:
        for descriptor in filter(_is_output, map(int, os.listdir("/proc/self/fd"))):
            is_inherited = os.get_inheritable(descriptor)
            saved = os.dup(descriptor)
            confinement.callback(_reopen, saved, descriptor, is_inherited=is_inherited)
            os.dup2(null.fileno(), descriptor, inheritable=is_inherited)
    confinement.callback(flush)


def _is_output(descriptor: int) -> bool:
    if descriptor in (1, 2):
        return True
    try:
        is_for_writing = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
        return is_for_writing and stat.S_ISREG(os.fstat(descriptor).st_mode)
    except OSError:  # the descriptor of the listing itself
        return False


def _reopen(saved: int, descriptor: int, *, is_inherited: bool) -> None:
    """Give `descriptor` its file back. Raises OSError if the warm-up has closed it."""
    if not os.path.samestat(os.fstat(descriptor), os.stat(os.devnull)):
        raise OSError(f"descriptor {descriptor}, which was open before, has been closed")
    os.dup2(saved, descriptor, inheritable=is_inherited)
    os.close(saved)


def _flush(streams: list[Any]) -> None:
    for stream in streams:
        with suppress(OSError, ValueError, AttributeError):  # it is closed, or None
            stream.flush()
    ctypes.CDLL(None).fflush(None)
