"""This process's stdout or stderr, with a buffer before it for the output of ranks and agent.

The reader of the stream may stall (a paused terminal, a pager, a full pipe) or go away. The agent's loop and the ranks
must not notice. So output passes through memory and, when that is full, through a file in the run directory:

    put ── memory ──(spiller)── file ──(writer)── stream

* `put` never waits. Two threads do: the writer for the reader, the spiller for the disk.
* Memory and file are bounded. Output that fits into neither is dropped, and a line in its place says how much.
* A reader that comes back gets everything, in order. At the end of the job it has a moment for that; the rest is left
  in a file that the log names.
* A line that one rank has begun is ended before another rank's output follows, except for progress bars, which begin
  with a carriage return.
"""

import os
import select
import signal
import stat
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ....protocol.host.line_state import LineWriter

MEMORY_BYTES = 8 << 20
"""Output in memory beyond this is moved to the file; it may be twice as much while the disk does not answer."""
FILE_BYTES = 256 << 20
"""The longest that the file may get."""
CHUNK = select.PIPE_BUF
"""Bytes of one write to a pipe or terminal: a pipe takes all of them or none."""
LARGE_CHUNK = 1 << 18
"""Bytes of one write to a regular file, and of one read from the buffer's file."""
RETRY_S = 1.0
"""The pause after a write to a full disk."""
STALLED_S = 1.0
"""`close` gives up a reader that takes nothing for so long,"""
LAST_S = 30.0
"""and any reader after so long."""
LEAVE_S = 5.0
"""How long `close` waits for the disk that takes the rest."""

Told = Callable[[str, str], None]
"""Level and text of a line for the log; called from any thread."""


class Screen:
    """One stream."""

    def __init__(self, name: str, descriptor: int, folder: Path, prefix: str, told: Told, state: str = "") -> None:
        """
        name: `stdout` or `stderr`
        folder, prefix: the buffer's file is there, with this beginning of its name, while it is needed
        state: the path of the line state that this stream shares with other writers; see `LineWriter`
        """
        self.name = name
        self.unshown = folder / f"{prefix}.{name}.unshown"
        """The file for output that could not be shown."""
        self.lost = 0
        """Bytes that were dropped."""
        self._fd = descriptor
        self._lines = LineWriter(descriptor, b"%d" % descriptor, state)
        self._chunk = LARGE_CHUNK if stat.S_ISREG(os.fstat(descriptor).st_mode) else CHUNK
        self._told = told
        self._memory: deque[bytes] = deque()
        self._waiting = 0
        """Bytes in memory."""
        self._file = _Backlog(folder / f"{prefix}.{name}.waiting")
        self._spilling = False
        """The spiller is busy with the file."""
        self._moving = 0
        """Bytes that the spiller is writing to the file."""
        self._behind = False
        """The file was written to, and not all of it has been shown."""
        self._stale = False
        """All of the file has been shown, so the spiller is to remove it."""
        self._rest = memoryview(b"")
        """What the writer is writing."""
        self._reading = False
        """The writer is taking its next piece from the file."""
        self._open_by = ""
        """The owner of a line without an end; empty if the last line has one."""
        self._gap = 0
        """Bytes that were dropped since the last `put` that was taken."""
        self._gone = False
        """There is no reader any more."""
        self._closed = False
        self._full = False
        """Nothing is taken until all that waits has been shown."""
        self._dropping = False
        """The log says already that output is dropped."""
        self._moved_at = time.monotonic()
        """When the reader has last taken something, or had everything."""
        self._changed = threading.Condition()
        self._spiller: threading.Thread | None = None
        self._writer = threading.Thread(target=self._write_all, name=f"perdure-{name}", daemon=True)
        self._writer.start()

    # ---- from any thread, without waiting ---------------------------------------------------------------------

    def put(self, owner: str, data: bytes) -> None:
        """Show `data` that `owner`, a rank's stream or the agent, has printed."""
        with self._changed:
            if self._gone or self._closed or self._waiting + len(data) > 2 * MEMORY_BYTES or self._full:
                self.lost += len(data)
                self._gap += len(data)
                return
            if self._gap:
                data = b"\n[perdure: %d bytes of output are missing here]\n" % self._gap + data
                self._gap = 0
            elif self._open_by not in ("", owner) and data[:1] not in (b"\r", b"\n"):
                data = b"\n" + data
            self._open_by = "" if data.endswith(b"\n") else owner
            if not self._left():
                self._moved_at = time.monotonic()  # the reader has everything up to now
            self._memory.append(data)
            self._waiting += len(data)
            if self._waiting > MEMORY_BYTES and self._spiller is None:
                spiller = threading.Thread(target=self._spill, name=f"perdure-kept-{self.name}", daemon=True)
                with suppress(RuntimeError):  # no more threads are allowed here now: the next output tries again
                    spiller.start()
                    self._spiller = spiller
            self._changed.notify_all()

    def held_up(self) -> str:
        """A line for the log if the job ends while the reader is far behind; else empty."""
        with self._changed:
            left = self._left()
            far = self._moving or self._file.size or time.monotonic() - self._moved_at > STALLED_S
            if not left or not far:
                return ""
        return f"{left} bytes of {self.name} are not shown yet; unread output will be saved in {self.unshown}"

    def close(self) -> str:
        """Show what waits, as long as somebody reads it. Returns a line for the log if anything could not be shown.

        Blocks for at most LAST_S + LEAVE_S.
        """
        with self._changed:
            self._closed = True
            self._moved_at = time.monotonic()
            self._changed.notify_all()
        end = time.monotonic() + LAST_S
        while self._writer.is_alive() and time.monotonic() < min(end, self._moved_at + STALLED_S):
            self._writer.join(0.05)
        shown = not self._writer.is_alive()
        last = threading.Thread(target=self._file.remove if shown else self._leave_rest, daemon=True)
        last.start()
        last.join(LEAVE_S)
        said = f"{self.lost} bytes of {self.name} were dropped" if self.lost else ""
        if not shown:
            where = f"could not be saved: {self._file.error}" if self._file.error else f"is in {self.unshown}"
            said = f"{self.name} is not being read: its remaining output {where}{'; ' if said else ''}{said}"
        return said

    def _left(self) -> int:
        return len(self._rest) + self._waiting + self._moving + self._file.size

    # ---- the writer -------------------------------------------------------------------------------------------

    def _write_all(self) -> None:
        # A terminal may stop background processes that write to it (`stty tostop`); this one must go on.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        while self._take_next():
            if not self._show():
                return

    def _take_next(self) -> bool:
        """Wait for output, and move it into `_rest`. False if no more will come."""
        with self._changed:
            caught_up = self._behind and not self._file.size and not self._spilling
            if caught_up:
                self._behind = self._dropping = self._full = False
                self._stale = True
                self._changed.notify_all()
        if caught_up:
            self._told("info", f"{self.name} is being read again, and all buffered output has been shown")
        with self._changed:
            while not self._file.size:
                if self._gone or (self._closed and not self._spilling and not self._memory):
                    return False
                if self._memory and not self._spilling:
                    self._rest = memoryview(self._memory.popleft())
                    self._waiting -= len(self._rest)
                    return True
                self._changed.wait()
            if self._gone:
                return False
            self._reading = True
        data = self._file.read(LARGE_CHUNK)
        with self._changed:
            self._rest, self._reading = memoryview(data), False
            self._changed.notify_all()
        return True

    def _show(self) -> bool:
        """Write `_rest` to the stream. False if its reader is gone."""
        while self._rest:
            try:
                self._rest = self._rest[self._lines.write(self._piece()) :]
            except BlockingIOError:  # another process has made the stream non-blocking
                waiter = select.poll()
                waiter.register(self._fd, select.POLLOUT)
                waiter.poll()
            except OSError as error:
                if self._chunk == CHUNK:
                    self._reader_left(error)
                    return False
                time.sleep(RETRY_S)  # a full disk, say
            self._moved_at = time.monotonic()
        return True

    def _piece(self) -> bytes:
        """What is written next: whole lines if possible, since the controller may write to the same stream."""
        piece = bytes(self._rest[: self._chunk])
        end = piece.rfind(b"\n") + 1
        return piece[:end] if end else piece

    def _reader_left(self, error: OSError) -> None:
        with self._changed:
            self._gone = True
            self.lost += self._left()
            self._memory.clear()
            self._waiting = 0
        self._told("warning", f"{self.name} has lost its reader ({error.strerror}): further output is dropped")

    # ---- the spiller ------------------------------------------------------------------------------------------

    def _spill(self) -> None:
        """Move the output in memory to the file whenever it is too much, until `close`."""
        while True:
            with self._changed:
                self._spilling = False
                self._changed.notify_all()
                while self._waiting <= MEMORY_BYTES and not self._stale:
                    if self._closed:
                        return
                    self._changed.wait()
                stale, self._stale = self._stale, False
                batch: list[bytes] = []
                if self._waiting > MEMORY_BYTES:
                    batch, self._memory = list(self._memory), deque[bytes]()
                    self._waiting, self._moving = 0, self._waiting
                self._spilling = True
            if stale:
                self._file.remove()
            if batch:
                self._keep(batch)

    def _keep(self, batch: list[bytes]) -> None:
        kept = self._file.append(batch)
        with self._changed:
            self._moving = 0
            first, self._behind = not self._behind, self._behind or kept
        if first and kept:
            where = f"its output is buffered in {self._file.path}"
            self._told("warning", f"{self.name} is read slowly or not at all: {where}")
        if not kept or self._file.size > FILE_BYTES:
            self._drop(0 if kept else sum(map(len, batch)))

    def _drop(self, size: int) -> None:
        """The file is full or cannot be written: take nothing until all that waits has been shown."""
        why = self._file.error or f"the buffer is limited to {FILE_BYTES >> 20} MB"
        with self._changed:
            self.lost += size
            self._gap += size
            told, self._dropping, self._full = self._dropping, True, bool(self._file.size)
        if not told:
            self._told(
                "warning", f"{self.name} is read slowly or not at all, and output is dropped from here on: {why}"
            )

    def _leave_rest(self) -> None:
        """Put everything that was not shown into the file `unshown`."""
        with self._changed:
            # What is on its way into the file, or out of it, is in no place where it would be found.
            if not self._changed.wait_for(lambda: not self._spilling and not self._reading, LEAVE_S):
                self.lost += self._moving
            self._gone = True
            memory = list(self._memory)
        if self._file.leave(self.unshown, bytes(self._rest), memory):
            self._file.remove()


class _Backlog:
    """A file that is written at its end and read from its beginning, by one reader at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.error = ""
        """Why it could not be written the last time."""
        self._fd = -1
        self._read = 0
        self._written = 0

    @property
    def size(self) -> int:
        """Bytes that are still to be read."""
        return self._written - self._read

    def append(self, batch: list[bytes]) -> bool:
        """Write `batch`. False if not all of it could be written: then none of it counts."""
        at = self._written
        try:
            if self._fd < 0:
                self._fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            for data in batch:
                rest = memoryview(data)
                while rest:
                    count = os.pwrite(self._fd, rest, at)
                    rest, at = rest[count:], at + count
        except OSError as error:
            self.error = f"{self.path}: {error.strerror}"
            return False
        self.error = ""
        self._written = at
        return True

    def read(self, size: int) -> bytes:
        try:
            data = os.pread(self._fd, min(size, self.size), self._read)
        except OSError:
            data = b""
        self._read += len(data) or self.size  # if the file cannot be read, its content is given up
        return data

    def leave(self, path: Path, before: bytes, after: list[bytes]) -> bool:
        """Write `before`, the content that was not read yet, and `after` to another file. False if that fails."""
        try:
            with open(path, "wb") as file:
                file.write(before)
                while data := (self.read(LARGE_CHUNK) if self.size else b""):
                    file.write(data)
                file.writelines(after)
        except OSError as error:
            self.error = f"{path}: {error.strerror}"
            return False
        self.error = ""
        return True

    def remove(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            self._read = self._written = 0
            os.close(fd)
            with suppress(OSError):
                self.path.unlink()
