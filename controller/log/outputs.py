"""One output of the log: a file, a FIFO or a stream, with a bounded queue and a thread of its own.

If it is full or broken, or its reader is gone or frozen, neither the caller nor another output waits. A line that
cannot be written is dropped and counted, and the first loss is reported on stderr. Each later line is a new try; before
the first that succeeds stands a line with the number of missing ones.
"""

import contextlib
import errno
import os
import select
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO

from ...protocol.host.line_state import VARIABLE, LineWriter, ends_mid_line

QUEUE_LIMIT = 8 << 20
"""Bytes of lines that may wait for one output."""

_PATIENCE_S = 1.0
"""How long a line waits for a reader that does not read. After that the next lines do not wait."""

_CHUNK = select.PIPE_BUF
"""Bytes that a pipe takes without blocking once it is writable."""


class LogTarget:
    """A destination. `write` writes everything or raises OSError; after half a line the next write begins a new one."""

    name = "the log"

    def write(self, data: bytes) -> None:
        raise NotImplementedError

    def close(self) -> None:
        """Close it, without blocking."""


class Descriptor(LogTarget):
    """A file descriptor. Unless it is a regular file, it is written to only when it is writable."""

    def __init__(self, name: str, fd: int) -> None:
        self.name = name
        self.fd = fd
        self._lines = _line_writer(fd)
        self._regular = stat.S_ISREG(os.fstat(fd).st_mode)
        self._torn = False
        self._patience_s = _PATIENCE_S

    def write(self, data: bytes) -> None:
        rest = b"\n" + data if self._torn else data
        begun = 0
        try:
            while begun < len(rest):
                self._wait_writable()
                begun += self._lines.write(rest[begun : begun + (len(rest) if self._regular else _CHUNK)])
        except OSError:
            self._forget(begun)
            raise
        self._torn = False

    def _wait_writable(self) -> None:
        if self._regular:
            return
        poll = select.poll()
        poll.register(self.fd, select.POLLOUT)
        if not poll.poll(self._patience_s * 1000):
            self._patience_s = 0.0
            raise OSError(errno.EAGAIN, "it is not being read")
        self._patience_s = _PATIENCE_S

    def _forget(self, begun: int) -> None:
        """Half a line may have been written: cut it off, or else begin the next write with a line end."""
        if not begun:
            return
        self._torn = True
        if self._regular:
            with contextlib.suppress(OSError):
                os.ftruncate(self.fd, os.fstat(self.fd).st_size - begun)
                self._torn = False


class LogFile(LogTarget):
    """A file, opened by its path for the first write and again after every error."""

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._path = path
        self._open: Descriptor | None = None

    def write(self, data: bytes) -> None:
        if self._open is None:
            # O_NONBLOCK: a FIFO that is full or has no reader gives an error. It has no effect on a regular file.
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
            self._open = Descriptor(self.name, os.open(self._path, flags, 0o600))
            if ends_mid_line(self._path):  # a killed writer may have left half a line
                data = b"\n" + data
        try:
            self._open.write(data)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        if self._open is not None:
            fd, self._open = self._open.fd, None
            with contextlib.suppress(OSError):
                os.close(fd)


class OpenStream(LogTarget):
    """A text stream that has no descriptor, such as one in memory."""

    def __init__(self, stream: TextIO) -> None:
        self.name = getattr(stream, "name", "the log stream")
        self._stream = stream

    def write(self, data: bytes) -> None:
        try:
            self._stream.write(data.decode())
            self._stream.flush()
        except Exception as error:  # an object of the caller's may raise anything
            raise OSError(errno.EIO, str(error)) from error


def target_of(stream: TextIO) -> LogTarget:
    """The target for a stream: its descriptor if it has one, since the Python object has locks and buffers."""
    try:
        return Descriptor(str(getattr(stream, "name", "the log stream")), stream.fileno())
    except (OSError, AttributeError, ValueError):
        return OpenStream(stream)


def _line_writer(fd: int) -> LineWriter:
    """Return a writer for `fd`. On stderr it shares the line state of the agent that started this controller."""
    return LineWriter(fd, b"c", os.environ.get(VARIABLE, "") if fd == 2 else "")


class Output:
    """A target with its queue and its thread."""

    def __init__(self, target: LogTarget, gap: Callable[[int], bytes]) -> None:
        """gap: makes a line that reports so many lost ones"""
        self.name = target.name
        self.lost = 0
        self._target = target
        self._gap = gap
        self._untold = 0
        self._failing = False
        self._queue: deque[bytes] = deque()
        self._waiting = 0
        self._closing = False
        self._changed = threading.Condition()
        # A daemon: one that hangs in a frozen file system must not keep the process from ending.
        self._thread = threading.Thread(target=self._run, name=f"log {self.name}", daemon=True)
        self._thread.start()

    def put(self, data: bytes) -> None:
        with self._changed:
            if self._closing or self._waiting + len(data) > QUEUE_LIMIT:
                self._count_lost()
                return
            self._queue.append(data)
            self._waiting += len(data)
            self._changed.notify()

    def close(self, deadline: float) -> None:
        """Write what waits, until `deadline` (time.monotonic) at the latest. The rest is counted as lost."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join(max(0.0, deadline - time.monotonic()))
        with self._changed:
            while self._queue:
                self._queue.popleft()
                self._count_lost()

    def _run(self) -> None:
        while (data := self._next()) is not None:
            self._write(data)
        self._target.close()

    def _next(self) -> bytes | None:
        with self._changed:
            while not self._queue:
                if self._closing:
                    return None
                self._changed.wait()
            data = self._queue.popleft()
            self._waiting -= len(data)
            return data

    def _write(self, data: bytes) -> None:
        untold = self._untold
        try:
            self._target.write(self._gap(untold) + data if untold else data)
        except OSError as error:
            with self._changed:
                self._count_lost()
            if not self._failing:
                self._failing = True
                _say(f"perdure: cannot write {self.name}: {error.strerror}; its lines are dropped and counted")
            return
        with self._changed:
            self._untold -= untold
        self._failing = False

    def _count_lost(self) -> None:
        self.lost += 1
        self._untold += 1


def _say(text: str) -> None:
    """Write a line to this process's stderr, if that does not block."""
    stream: Any = sys.__stderr__
    with contextlib.suppress(Exception):
        fd: int = stream.fileno()
        poll = select.poll()
        poll.register(fd, select.POLLOUT)
        if poll.poll(0):
            _line_writer(fd).write(text.encode("utf-8", "backslashreplace") + b"\n")
