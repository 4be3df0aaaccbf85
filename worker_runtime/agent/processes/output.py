"""The ranks' output: passed on as it comes; the end of stderr is kept for the report of a death.

Passing on may block or fail (a reader that stalls, a full disk, a dead file server). The agent's loop and the ranks
must not notice, so each destination has a bounded queue and threads of its own: a `Screen` for this process's stdout
and stderr, a `LogFolder` for copies.

A rank's streams are pipes. Where this process's stdout is a terminal, ranks get a terminal of their own as stdout: with
a pipe Python would print only when a buffer is full, and without colours and progress bars.
"""

import errno
import fcntl
import os
import select
import stat
import termios
import threading
import time
import tty
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import trio

from ....protocol.host.line_state import LineWriter, create_state, state_path
from ...shared.stderr import PREFIX
from .screen import Screen, Told

KEEP_BYTES = 65_536
KEEP_LINES = 200
"""What is kept of stderr at most."""
CHUNK = 65_536
"""Bytes of one read: what a Linux pipe holds."""
PARTIAL_S = 0.2
PARTIAL_BYTES = 65_536
"""After so long, or with so many bytes, a line without an end is passed on."""
QUEUE_BYTES = 4 << 20
"""Bytes that may wait for a `LogFolder`."""
OPEN_FILES = 64
"""Files that a `LogFolder` keeps open."""


class Outlet(Protocol):
    """A destination of output. `put` never waits."""

    def put(self, name: str, data: bytes, /) -> None: ...


@dataclass(frozen=True, slots=True)
class Outlets:
    """Where the output of an agent's ranks goes."""

    stdout: tuple[Outlet, ...] | None = None
    """None: the ranks have this process's own stdout."""
    stderr: tuple[Outlet, ...] = ()
    terminal: int = -1
    """The descriptor of a terminal, if the ranks' stdout is to be one like it; -1 for a pipe."""


class AgentOutput:
    """This process's stdout and stderr, to which the ranks and the agent print, and the copies in a folder."""

    def __init__(self, run_dir: Path, agent: str, told: Told) -> None:
        self._told = told
        self._screens: dict[int, Screen] = {}
        self._closed = False
        prefix = f"{agent}.{os.getpid()}"
        create_state()
        for descriptor, name in ((1, "stdout"), (2, "stderr")):
            if _is_read(descriptor):
                state = state_path() if _is_read(2) and os.path.sameopenfile(descriptor, 2) else ""
                self._screens[descriptor] = Screen(name, descriptor, run_dir, prefix, told, state)
        self._folder: LogFolder | None = None
        self._former: list[LogFolder] = []

    def copy_to(self, folder: str | None) -> None:
        """Copy the output of ranks that are started from now on to files in `folder`; None for no copies."""
        if folder == (None if self._folder is None else self._folder.folder):
            return
        if self._folder is not None:
            self._former.append(self._folder)
        self._folder = None if folder is None else LogFolder(folder, self._told)

    @property
    def outlets(self) -> Outlets:
        copies = () if self._folder is None else (self._folder,)
        shown = self._screens.get(1)
        return Outlets(
            stdout=None if shown is None else (shown, *copies),
            stderr=tuple(filter(None, (self._screens.get(2), *copies))),
            terminal=1 if shown is not None and os.isatty(1) else -1,
        )

    def say(self, line: str) -> None:
        """Print a line of the agent's own to stderr. After `close` it is dropped if it cannot be written at once."""
        if 2 in self._screens:
            data = line.encode("utf-8", "backslashreplace") + b"\n"
            if not self._closed:
                self._screens[2].put("perdure", data)
                return
            writer = LineWriter(2, b"a", state_path())
            with suppress(OSError):
                while data and select.select([], [2], [], 0)[1]:
                    data = data[writer.write(data[: select.PIPE_BUF - 1]) :]

    def held_up(self) -> list[str]:
        """Lines for the log about output that nobody reads, before `close` waits for a reader."""
        return [said for screen in self._screens.values() if (said := screen.held_up())]

    def close(self) -> list[str]:
        """Pass on what waits, for a limited time. Returns lines for the log about the rest. Blocks."""
        self._closed = True
        for folder in filter(None, (self._folder, *self._former)):
            folder.close(1.0)
        return [said for screen in self._screens.values() if (said := screen.close())]


def _is_read(descriptor: int) -> bool:
    """Whether output to `descriptor` goes to a reader: it is open, and not /dev/null or the like."""
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False  # closed
    return not stat.S_ISCHR(mode) or os.isatty(descriptor)


class LogFolder:
    """Writes to files in a folder, in a daemon thread that may block. Output that does not fit into the queue or cannot
    be written is dropped and counted.
    """

    def __init__(self, folder: str, told: Told = lambda level, text: None) -> None:
        self.folder = folder
        self.dropped = 0
        """Bytes that were lost."""
        self.error = ""
        """Why, the last time."""
        self._told = told
        self._files: dict[str, int] = {}
        self._waiting: deque[tuple[str, bytes]] = deque()
        self._size = 0
        self._closed = False
        self._wake = threading.Condition()
        self._thread = threading.Thread(target=self._work, name="perdure-logs", daemon=True)
        self._thread.start()

    def put(self, name: str, data: bytes) -> None:
        """Queue `data` for the file `name`. Never blocks."""
        with self._wake:
            if not self._closed and self._size + len(data) <= QUEUE_BYTES:
                self._waiting.append((name, data))
                self._size += len(data)
                self._wake.notify()
                return
            self.dropped += len(data)
        self._fail(f"the ranks print faster than {self.folder} can be written")

    def close(self, within_s: float) -> None:
        """Write what waits, for at most `within_s`; the rest is lost. Blocks."""
        with self._wake:
            self._closed = True
            self._wake.notify()
        self._thread.join(within_s)

    def _fail(self, why: str) -> None:
        first, self.error = not self.error, why
        if first:
            self._told("warning", f"the per-rank output files are incomplete: {why}")

    def _work(self) -> None:
        with suppress(OSError):
            os.makedirs(self.folder, exist_ok=True)
        while True:
            with self._wake:
                while not self._waiting and not self._closed:
                    self._wake.wait()
                if not self._waiting:
                    break
                name, data = self._waiting.popleft()
            left = self._write(name, data)
            with self._wake:
                self._size -= len(data)
                self.dropped += left
        for descriptor in self._files.values():
            os.close(descriptor)

    def _write(self, name: str, data: bytes) -> int:
        """Write `data`. Returns how many bytes could not be written."""
        rest = memoryview(data)
        try:
            descriptor = self._file(name)
            while rest:
                rest = rest[os.write(descriptor, rest) :]
        except OSError as error:
            self._fail(f"{os.path.join(self.folder, name)}: {error.strerror}")
        return len(rest)

    def _file(self, name: str) -> int:
        if name not in self._files:
            if len(self._files) >= OPEN_FILES:
                os.close(self._files.pop(next(iter(self._files))))
            path = os.path.join(self.folder, name)
            self._files[name] = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
        return self._files[name]


class RankStream:
    """The reading end of one stream of one rank.

    One task calls `pump`; it may be cancelled and called again. Output is passed on in whole lines, so that those of
    several ranks do not mix; a line without an end follows after PARTIAL_S, and a progress bar at once.
    """

    def __init__(self, descriptor: int, name: str, outlets: tuple[Outlet, ...] = ()) -> None:
        self.name = name
        self.total = 0
        """Bytes read so far,"""
        self.fed_at = time.monotonic()
        """and when it was last; at first, since when there is the stream."""
        self._outlets = outlets
        self._stream = trio.lowlevel.FdStream(descriptor)
        self._begun = b""

    async def pump(self) -> None:
        """Read until no process has the writing end open any more."""
        try:
            while True:
                with trio.move_on_after(PARTIAL_S if self._begun else float("inf")) as waiting:
                    chunk = await self._stream.receive_some(CHUNK)
                    if not chunk:
                        break
                    self.feed(chunk)
                if waiting.cancelled_caught:
                    self._flush()
        except trio.BrokenResourceError as error:
            # EIO is the end of a terminal that no process has open any more.
            if not isinstance(error.__cause__, OSError) or error.__cause__.errno != errno.EIO:
                raise
        except trio.ClosedResourceError:
            return
        self._flush()

    def feed(self, chunk: bytes) -> None:
        self.total += len(chunk)
        self.fed_at = time.monotonic()
        end = chunk.rfind(b"\n") + 1
        rest = chunk[end:]
        if b"\r" in rest or len(rest) + len(self._begun) > PARTIAL_BYTES:
            end, rest = len(chunk), b""
        if end:
            self._pass_on(self._begun + chunk[:end])
            self._begun = rest
        else:
            self._begun += rest

    def _flush(self) -> None:
        begun, self._begun = self._begun, b""
        if begun:
            self._pass_on(begun)

    def _pass_on(self, data: bytes) -> None:
        for outlet in self._outlets:
            outlet.put(self.name, data)

    def close(self) -> None:
        """Close the reading end: a process that still writes to the stream gets SIGPIPE or an error."""
        self._flush()
        self._stream.close()


class StderrTail(RankStream):
    """A rank's stderr; keeps its last KEEP_LINES lines or KEEP_BYTES bytes."""

    def __init__(self, descriptor: int, name: str, outlets: tuple[Outlet, ...] = ()) -> None:
        super().__init__(descriptor, name, outlets)
        self._kept = bytearray()

    def feed(self, chunk: bytes) -> None:
        # The runtime begins its messages with a newline, to end a progress bar's line. Drop it if there is no bar.
        previous = bytes(self._kept[-1:]) or b"\n"
        chunk = (previous + chunk).replace(b"\n\n" + PREFIX, b"\n" + PREFIX)[1:]
        self._kept += chunk
        if len(self._kept) > 2 * KEEP_BYTES:
            del self._kept[:-KEEP_BYTES]
        super().feed(chunk)

    def text(self) -> str:
        """The kept lines; of a progress bar, which redraws its line, only the last state."""
        kept = bytes(self._kept[-KEEP_BYTES:])
        lines = [line.rstrip(b"\r").rpartition(b"\r")[2] for line in kept.split(b"\n")]
        return b"\n".join(lines[-KEEP_LINES:]).decode("utf-8", "backslashreplace").strip("\n")


def open_channel(like: int) -> tuple[int, int]:
    """A reading and a writing end: of a terminal like that behind the descriptor `like`, or of a pipe if `like` is -1
    or there is no free terminal.
    """
    if like < 0:
        return os.pipe()
    try:
        ours, theirs = os.openpty()
    except OSError:
        return os.pipe()
    with suppress(OSError, termios.error):
        # Raw: output passes unchanged, and the terminal at the end of the way interprets it.
        tty.setraw(theirs)
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, fcntl.ioctl(like, termios.TIOCGWINSZ, bytes(8)))
    return ours, theirs
