"""Forwards the ranks' output, and keeps the tail of each rank's stderr for the fault report.

Forwarding can block or fail (a stalled reader, a full disk, a dead file server) and must not affect the agent's event
loop or the ranks. Each destination therefore has a bounded queue and its own threads: a `ConsoleBuffer` for the
agent's stdout or stderr, and `OutputFiles` for per-rank output files.

A rank's streams are pipes. Where the agent's stdout or stderr is a terminal, each rank gets a pseudo-terminal of the
same size instead, because libraries turn off colours on a pipe, and cannot fit a progress bar to the window.
"""

import errno
import fcntl
import os
import re
import select
import stat
import termios
import time
import tty
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import trio

from ....protocol.host.background import start_thread
from ....protocol.host.line_state import LineWriter, create_state, state_path
from ....protocol.host.notes import Note
from ...shared.stderr import PREFIX
from .console_buffer import ConsoleBuffer
from .output_files import OutputFiles

KEEP_BYTES = 65_536
KEEP_LINES = 200
"""The maximum size of the stderr tail."""
LAST_OUTPUT_S = 5.0
"""How long a crashing process may take from its first message about the error to its last."""
DYING_S = 30.0
"""How long a process may take from its last message to its exit. The kernel first frees its memory and its GPU."""
CHUNK = 65_536
"""The size of one read, which is the capacity of a Linux pipe."""
PARTIAL_S = 0.2
PARTIAL_BYTES = 65_536
"""An unfinished line is forwarded after this time or at this length."""
LAST_LINES_S = 1.0
"""How long an exiting agent waits for a line to be written. After one timeout, it drops all further lines."""
_TERMINAL_CODES = re.compile(rb"\x1b\[[0-9;?]*[A-Za-z]")
"""Colours and cursor movements, which a fault report omits. Python 3.13 colours its tracebacks on a terminal."""
_STORE_STACK = re.compile(rb"( TCPStore\.cpp:\d+\] .*\n)Exception raised from .*\n(?:(?:frame #|<omitting ).*\n)+\n?")
"""A line that torch logs about a lost connection to the store, and the C++ stack below it, which is dropped.

Any request can meet the death of rank 0 or the abort of the round. torch logs before it raises the error, and its log
level is that of the whole process, so the caller cannot prevent this output.
"""


class Outlet(Protocol):
    """A destination for output, whose `put` never blocks."""

    def put(self, name: str, data: bytes, /) -> None: ...


@dataclass(frozen=True, slots=True)
class Outlets:
    """The destinations for the output of an agent's ranks."""

    stdout: tuple[Outlet, ...] | None = None
    """None if the ranks inherit the agent's stdout."""
    stderr: tuple[Outlet, ...] = ()
    terminal: int = -1
    """The descriptor of the terminal that each rank's stdout should imitate, or -1 to use a pipe."""
    stderr_terminal: int = -1
    """The descriptor of the terminal that each rank's stderr should imitate, or -1 to use a pipe."""


class AgentOutput:
    """The agent's stdout and stderr, which the ranks share, and the optional per-rank output files."""

    def __init__(self, run_dir: Path, agent: str, log: Note) -> None:
        self._log = log
        self._screens: dict[int, ConsoleBuffer] = {}
        self._closed = False
        self._is_stderr_stuck = False
        # On a file, even `isatty` is a request to the file server.
        self._terminal = _terminal(1)
        self._stderr_terminal = _terminal(2)
        prefix = f"{agent}.{os.getpid()}"
        create_state()
        for descriptor, name in ((1, "stdout"), (2, "stderr")):
            if _is_read(descriptor):
                state = state_path() if _is_read(2) and os.path.sameopenfile(descriptor, 2) else ""
                self._screens[descriptor] = ConsoleBuffer(name, descriptor, run_dir, prefix, log, state)
        self._directory: OutputFiles | None = None
        self._old_directories: list[OutputFiles] = []

    def copy_to(self, directory: str | None) -> None:
        """Copy the ranks' further output to files in `directory`. None turns copying off."""
        if directory == (None if self._directory is None else self._directory.directory):
            return
        if self._directory is not None:
            self._old_directories.append(self._directory)
        self._directory = None if directory is None else OutputFiles(directory, self._log)

    def put(self, name: str, data: bytes, /) -> None:
        """Append a rank's output to its file, if there is a directory for copies."""
        if self._directory is not None:
            self._directory.put(name, data)

    @property
    def outlets(self) -> Outlets:
        copies = (self,)  # the script can set the directory after its process has started
        shown = self._screens.get(1)
        return Outlets(
            stdout=None if shown is None else (shown, *copies),
            stderr=tuple(filter(None, (self._screens.get(2), *copies))),
            terminal=self._terminal,
            stderr_terminal=self._stderr_terminal,
        )

    def print_line(self, line: str) -> None:
        """Print one of the agent's messages to stderr. After `close`, wait at most LAST_LINES_S for that."""
        if 2 not in self._screens:
            return
        data = line.encode("utf-8", "backslashreplace") + b"\n"
        if not self._closed:
            self._screens[2].put("perdure", data)
        elif not self._is_stderr_stuck:
            with suppress(RuntimeError):  # the thread limit is reached
                writer = start_thread("perdure-last-line", _write_last_line, data)
                writer.join(LAST_LINES_S)
                self._is_stderr_stuck = writer.is_alive()

    def stall_warnings(self) -> list[str]:
        """Return a warning for each stream whose reader is far behind. Call this before `close`, which may wait."""
        return [warning for screen in self._screens.values() if (warning := screen.stall_warnings())]

    def close(self) -> list[str]:
        """Flush all buffers, blocking for a limited time. Return warnings about output that was not shown."""
        self._closed = True
        for directory in filter(None, (self._directory, *self._old_directories)):
            directory.close(1.0)
        return [warning for screen in self._screens.values() if (warning := screen.close())]


def _write_last_line(data: bytes) -> None:
    """Write to stderr, and drop what a pipe has no room for. A file always seems to have room, and may block."""
    writer = LineWriter(2, b"a", state_path())
    with suppress(OSError):
        while data and select.select([], [2], [], 0)[1]:
            data = data[writer.write(data[: select.PIPE_BUF - 1]) :]


def _terminal(descriptor: int) -> int:
    """Return `descriptor` if it is a terminal, and otherwise -1."""
    if os.isatty(descriptor):
        return descriptor
    return -1


def _is_read(descriptor: int) -> bool:
    """Whether `descriptor` is open and is not a device like /dev/null."""
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False  # closed
    return not stat.S_ISCHR(mode) or os.isatty(descriptor)


class RankStream:
    """The read end of a rank's stdout or stderr.

    One task at a time calls `pump`, which may be cancelled and called again. Output is forwarded in whole lines, so
    that lines of different ranks do not mix. An unfinished line is forwarded after PARTIAL_S, a progress bar at once.
    """

    def __init__(self, descriptor: int, name: str, outlets: tuple[Outlet, ...] = ()) -> None:
        self.name = name
        self.fed_at = time.monotonic()
        """When output last arrived, or when the stream was created."""
        self._outlets = outlets
        self._stream = trio.lowlevel.FdStream(descriptor)
        self._partial = b""

    async def pump(self) -> None:
        """Forward output until every process has closed the write end."""
        try:
            while True:
                with trio.move_on_after(PARTIAL_S if self._partial else float("inf")) as waiting:
                    chunk = await self._stream.receive_some(CHUNK)
                    if not chunk:
                        break
                    self.feed(chunk)
                if waiting.cancelled_caught:
                    self._flush()
        except trio.BrokenResourceError as error:
            # A pseudo-terminal reports end of file as EIO.
            if not isinstance(error.__cause__, OSError) or error.__cause__.errno != errno.EIO:
                raise
        except trio.ClosedResourceError:
            return
        self._flush()

    def feed(self, chunk: bytes) -> None:
        self.fed_at = time.monotonic()
        end = chunk.rfind(b"\n") + 1
        rest = chunk[end:]
        if b"\r" in rest or len(rest) + len(self._partial) > PARTIAL_BYTES:
            end = len(chunk)
            rest = b""
        if end:
            self._forward(self._partial + chunk[:end])
            self._partial = rest
        else:
            self._partial += rest

    def _flush(self) -> None:
        partial = self._partial
        self._partial = b""
        if partial:
            self._forward(partial)

    def _forward(self, data: bytes) -> None:
        for outlet in self._outlets:
            outlet.put(self.name, data)

    def close(self) -> None:
        """Close the read end. A process that still writes to the stream gets SIGPIPE or EPIPE."""
        self._flush()
        self._stream.close()


class StderrTail(RankStream):
    """A rank's stderr, of which the last KEEP_LINES lines or KEEP_BYTES bytes are kept."""

    def __init__(self, descriptor: int, name: str, outlets: tuple[Outlet, ...] = ()) -> None:
        super().__init__(descriptor, name, outlets)
        self._kept = bytearray()
        self._round: int | None = None
        self._arrivals: deque[tuple[float, int]] = deque()
        """The time and the size of each chunk within LAST_OUTPUT_S of the last one."""

    def begin_round(self, round: int) -> None:
        """Drop the lines of earlier rounds, because a traceback among them would look like the cause of a death."""
        if self._round not in (None, round):
            del self._kept[: self._kept.rfind(b"\n") + 1]
        self._round = round

    def feed(self, chunk: bytes) -> None:
        # The runtime begins its messages with a newline, to end a progress bar's line. Drop it if there is no bar.
        previous = bytes(self._kept[-1:]) or b"\n"
        chunk = (previous + chunk).replace(b"\n\n" + PREFIX, b"\n" + PREFIX)[1:]
        chunk = _STORE_STACK.sub(rb"\1", chunk)
        self._kept += chunk
        if len(self._kept) > 2 * KEEP_BYTES:
            del self._kept[:-KEEP_BYTES]
        super().feed(chunk)
        self._arrivals.append((self.fed_at, len(chunk)))
        while self._arrivals[0][0] < self.fed_at - LAST_OUTPUT_S:
            self._arrivals.popleft()

    def last_output(self, exited_at: float) -> str:
        """Return what the rank wrote just before it exited at the monotonic time `exited_at`.

        An earlier message about a crash is that of a child process, which shares the rank's stderr.
        """
        if exited_at - self.fed_at > DYING_S:
            return ""
        start = len(self._kept) - sum(size for _, size in self._arrivals)
        return _TERMINAL_CODES.sub(b"", self._kept[max(start, 0) :]).decode("utf-8", "backslashreplace")

    def text(self) -> str:
        """Return the last lines of the rank's stderr. Only the last state of a progress bar is included."""
        kept = _TERMINAL_CODES.sub(b"", self._kept[-KEEP_BYTES:])
        lines = [line.rstrip(b"\r").rpartition(b"\r")[2] for line in kept.split(b"\n")]
        return b"\n".join(lines[-KEEP_LINES:]).decode("utf-8", "backslashreplace").strip("\n")


def open_channel(like: int) -> tuple[int, int]:
    """Return the read and write ends of a pseudo-terminal with the window size of the terminal `like`.

    Returns a pipe instead if `like` is -1 or no pseudo-terminal is available.
    """
    if like < 0:
        return os.pipe()
    try:
        ours, theirs = os.openpty()
    except OSError:
        return os.pipe()
    with suppress(OSError, termios.error):
        # Raw mode passes output unchanged, for the real terminal to interpret.
        tty.setraw(theirs)
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, fcntl.ioctl(like, termios.TIOCGWINSZ, bytes(8)))
    return ours, theirs
