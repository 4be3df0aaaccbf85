"""Notes which files a script's set-up reads, so that an edit of one can explain why a repeated step differs.

An audit hook sees what Python opens. It hashes each small file at that moment, because the file may change later.

A changed file lets the controller refuse a resume, so a file that changes without an edit must never count:

1. Libraries, hidden directories, the run directory and the process's own modules are left out, and so is a path whose
   name suggests a log, a cache, a lock or a checkpoint. A name is weak evidence, but here it only prevents a refusal.
2. A file is *volatile* once this process has opened it for writing, or has replaced it.
3. So is a file that another process keeps changing: during the set-up, or between most checkpoints.
"""

import os
import re
import stat
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from zlib import crc32

from ...protocol.optional.switches import RESUME_CHECK
from ...protocol.user_code import is_editable

MOST_FILES = 32
"""Further files are not hashed. A set-up reads its options first, and perhaps millions of samples afterwards."""
MOST_EXAMINED = 1024
"""The same for a set-up that opens many large files, which are examined but not hashed."""
MOST_WRITTEN = 1024
LARGEST_BYTES = 1 << 20
VOLATILE = -1
"""Stands for the checksum of a volatile file."""

_SYSTEM = ("/proc/", "/sys/", "/dev/", "/run/", "/etc/", "/usr/share/", "/usr/lib/", "/var/log/", "/var/run/")
_VOLATILE_WORDS = frozenset(
    {"log", "logs", "out", "err", "cache", "caches", "cached", "pycache", "pyc", "lock", "locks", "pid", "db"}
    | {"checkpoint", "checkpoints", "ckpt", "ckpts", "iter", "latest", "pt", "pth", "safetensors", "distcp", "wandb"}
)
_IMPORT_SYSTEM = ("<frozen importlib", "<frozen zipimport")

Checksums = Mapping[int, int]
"""The checksum of each file's contents, or VOLATILE, by the checksum of its path."""


@dataclass(slots=True)
class _File:
    """A file that the set-up has read.

    version: Its `_version_of` at the latest look.
    looks, changes: How often it was examined after the set-up, and how often it had changed.
    """

    checksum: int
    version: tuple[int, int]
    looks: int = 0
    changes: int = 0


class SetupFiles:
    """The files that this process has read outside of its training steps.

    Attributes:
        is_in_setup: Whether files that are read now count.
        checksums: The present state. It is replaced and never changed, so a reference to it is a snapshot.
    """

    def __init__(self) -> None:
        self.is_in_setup = True
        self.checksums: Checksums = {}
        self._files: dict[str, _File] = {}
        self._written: set[str] = set()
        self._examined_count = 0
        self._has_hook = False
        self._is_examining = False

    def watch(self) -> None:
        """Begin a set-up."""
        self.is_in_setup = True
        if self._has_hook:
            return
        self._has_hook = True

        def audit(event: str, arguments: tuple[Any, ...]) -> None:  # a method would cost three times as much per event
            if event == "open":
                self._on_open(arguments[0], arguments[2])
            elif event == "os.rename":
                self._on_open(arguments[1], os.O_WRONLY)

        sys.addaudithook(audit)

    @RESUME_CHECK.local()
    def _on_open(self, path: object, flags: int) -> None:
        if not isinstance(path, str | bytes | os.PathLike):
            return  # a descriptor
        with suppress(OSError, ValueError):  # the script's own call reports that
            if flags & (os.O_WRONLY | os.O_RDWR):
                self._note_written(_absolute(path))
            elif self._counts_reads():
                self._note_read(_absolute(path))

    def _counts_reads(self) -> bool:
        is_main_thread = threading.get_ident() == threading.main_thread().ident
        return self.is_in_setup and is_main_thread and not self._is_examining

    def _note_written(self, path: str) -> None:
        if path in self._written:
            return
        if path in self._files:
            self._written.add(path)
            self._publish()
        elif self.is_in_setup and len(self._written) < MOST_WRITTEN and _may_be_input(path):
            self._written.add(path)

    def _note_read(self, path: str) -> None:
        is_full = len(self._files) >= MOST_FILES or self._examined_count >= MOST_EXAMINED
        if is_full and path not in self._files:
            return
        if not _may_be_input(path) or (path.endswith(".py") and _is_import()):
            return
        self._examined_count += 1
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode) or status.st_size > LARGEST_BYTES:
            return
        try:
            self._is_examining = True
            with open(path, "rb") as file:
                checksum = crc32(file.read(LARGEST_BYTES))
        finally:
            self._is_examining = False
        known = self._files.setdefault(path, _File(checksum, _version_of(status)))
        known.checksum = checksum
        known.version = _version_of(status)
        self._publish()

    def end_setup(self) -> None:
        """Note that the training begins. A module's source is no input, although a script may read it for its log."""
        self.is_in_setup = False
        if any(path.endswith(".py") for path in self._files):
            sources = _module_files()
            self._files = {path: file for path, file in self._files.items() if path not in sources}
            self._publish()

    def look(self) -> None:
        """Count the files that have changed since the last call. For a background thread, at each checkpoint."""
        for path, file in self._files.copy().items():
            with suppress(OSError):
                version = _version_of(os.stat(path))
                file.looks += 1
                file.changes += version != file.version
                file.version = version
        self._publish()

    def _publish(self) -> None:
        self.checksums = {_key_of(path): self._checksum_of(path, file) for path, file in self._files.copy().items()}

    def _checksum_of(self, path: str, file: _File) -> int:
        keeps_changing = file.changes > 1 and 2 * file.changes > file.looks
        if keeps_changing or path in self._written:
            return VOLATILE
        return file.checksum

    def compare(self, earlier: Checksums) -> tuple[list[str], list[str]]:
        """Return the paths of the files that differ from an `earlier` snapshot, and of the volatile ones."""
        changed: list[str] = []
        volatile: list[str] = []
        for path, file in self._files.copy().items():
            then = earlier.get(_key_of(path))
            if VOLATILE in (then, self._checksum_of(path, file)):
                volatile.append(path)
            elif then not in (None, file.checksum):
                if _is_rewritten(path, file):
                    volatile.append(path)
                else:
                    changed.append(path)
        return changed, volatile


def _is_rewritten(path: str, file: _File) -> bool:
    """Whether the file has changed yet again since the set-up has read it."""
    with suppress(OSError):
        return _version_of(os.stat(path)) != file.version
    return True


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))


def _key_of(path: str) -> int:
    return crc32(os.fsencode(path))


def _version_of(status: os.stat_result) -> tuple[int, int]:
    return status.st_mtime_ns, status.st_size


def _may_be_input(path: str) -> bool:
    """Whether nothing in a path suggests that the file is a library's or a volatile one."""
    run_directory = os.environ.get("PERDURE_RUN_DIR", "/dev")
    if path.startswith((*_SYSTEM, f"{run_directory}/")) or not is_editable(path):
        return False
    # The directories above the working directory say nothing about the file.
    *directories, name = [part for part in os.path.relpath(path).split("/") if part != ".."] or [""]
    if name.startswith(".perdure") or any(directory.startswith(".") for directory in directories):
        return False
    return _VOLATILE_WORDS.isdisjoint(re.findall("[a-z]+", " ".join((*directories, name)).lower()))


def _is_import() -> bool:
    """Whether the import system opens the file. A user's modules would otherwise use up MOST_FILES."""
    frame = sys._getframe()  # pyright: ignore[reportPrivateUsage]
    while frame.f_back is not None and not is_editable(frame.f_code.co_filename):
        frame = frame.f_back
        if frame.f_code.co_filename.startswith(_IMPORT_SYSTEM):
            return True
    return False


def _module_files() -> set[str]:
    # Not `getattr`, which makes a lazy module import its contents.
    modules = (module for module in sys.modules.copy().values() if issubclass(type(module), type(sys)))
    paths = (object.__getattribute__(module, "__dict__").get("__file__") for module in modules)
    return {os.path.abspath(path) for path in paths if isinstance(path, str)}


SETUP_FILES = SetupFiles()
