"""Keeps the writers of one terminal, pipe or file from continuing each other's unfinished lines.

A progress bar leaves its line unfinished. The agent's stdout, the agent's stderr and the controller that the agent
started often write to the same destination, and a terminal or pipe cannot be asked where its cursor is. The writers
therefore share one byte in a memfd, which identifies the writer that left the current line unfinished.

The controller does not send its lines through the agent, because they must still appear after the agent was killed.
"""

import fcntl
import os
import stat
import time
import weakref
from contextlib import suppress

from .syscalls import memfd_create

VARIABLE = "_PERDURE_LINE_STATE"
"""The environment variable in which the agent passes `state_path()` to its controller."""

LOCK_WAIT_S = 0.25
"""How long a write waits for another writer, which may be suspended or blocked, before it proceeds without the lock."""

_NAME = "perdure-line-state"
_created: list[int] = []


def create_state() -> None:
    """In the agent, create the shared byte that records which writer left an output line unfinished."""
    if not _created:
        with suppress(OSError):
            _created.append(memfd_create(_NAME))


def state_path() -> str:
    """Return the path of the shared byte that tracks unfinished output lines; empty if this process created none."""
    return f"/proc/{os.getpid()}/fd/{_created[0]}" if _created else ""


class LineWriter:
    """Writes to a file descriptor, first ending a line that another writer left unfinished."""

    def __init__(self, fd: int, name: bytes = b"", path: str = "") -> None:
        """
        Args:
            fd: The destination.
            name: One byte, other than a newline, that is unique among the writers of the destination.
            path: The agent's `state_path()`. If it is empty or cannot be opened, `write` is plain `os.write`.
        """
        self._fd = fd
        self._name = name
        self._state = -1
        self._wait_s = LOCK_WAIT_S
        with suppress(OSError):
            if os.readlink(path).startswith(f"/memfd:{_NAME}"):
                # Each writer opens the file itself, because `flock` only excludes other open file descriptions.
                self._state = os.open(path, os.O_RDWR)
                weakref.finalize(self, os.close, self._state).atexit = False

    def write(self, data: bytes) -> int:
        """Write like `os.write`, and return how many bytes of `data` were written."""
        if self._state < 0:
            return os.write(self._fd, data)
        self._lock()
        try:
            before = os.pread(self._state, 1, 0) or b"\n"
            prefix = b"" if before in (b"\n", self._name) or data[:1] in b"\r\n" else b"\n"
            data = prefix + data
            count = os.write(self._fd, data)
            after = b"\n" if data.endswith(b"\n", 0, count) else self._name
            if after != before:
                with suppress(OSError):  # the data is written, so the caller must not retry
                    os.pwrite(self._state, after, 0)
            return count - len(prefix)
        finally:
            fcntl.flock(self._state, fcntl.LOCK_UN)

    def _lock(self) -> None:
        """Try to lock out the other writers. After one timeout, do not wait again until the lock has been free."""
        deadline = time.monotonic() + self._wait_s
        while True:
            with suppress(OSError):
                fcntl.flock(self._state, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._wait_s = LOCK_WAIT_S
                return
            if time.monotonic() >= deadline:
                self._wait_s = 0.0
                return
            time.sleep(0.001)


def ends_mid_line(path: str | os.PathLike[str]) -> bool:
    """Whether `path` is a regular file whose last line has no newline. Raises OSError."""
    status = os.stat(path)
    if not stat.S_ISREG(status.st_mode) or status.st_size == 0:
        return False
    with open(path, "rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) != b"\n"
