"""Whether the job has ended while this agent was not connected: read from `verdict.json` in the run directory.

A verdict that is there when an agent starts may be that of the attempt before, which this attempt's controller has not
put away yet. It is this attempt's if it was written after the agent's start. The clocks of two hosts differ, so both
times are those of the file system: the agent writes a file, reads its time stamp, and subtracts its own age.
"""

import contextlib
import os
import secrets
import time
from pathlib import Path

import msgspec

from ...protocol.host.process_id import this_process
from ...protocol.run_files.verdict import JobEnd

MARGIN_S = 0.02
"""The kernel counts the start of a process in hundredths of a second, and file systems count in ticks."""


class JobEndWatch:
    """Looks for the verdict on one agent's attempt. Its methods block: they are for a thread."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._path = run_dir / "verdict.json"
        self._began_ns: int | None = None
        """When this process began, if there was a verdict then."""
        self._was_there: bool | None = None
        """Whether there was a verdict at the first look, and always since."""
        self.former: JobEnd | None = None
        """The verdict that is there, and is older than this process."""

    def look(self) -> JobEnd | None:
        """The verdict on this attempt; None while there is none."""
        try:
            written_ns = self._path.stat().st_mtime_ns
            verdict = JobEnd.read(self._path)
        except (OSError, msgspec.MsgspecError):
            verdict, written_ns = None, 0  # the next controller reports what is wrong with the file
        if self._was_there is None:
            self._was_there = verdict is not None
            self._began_ns = self._begin() if self._was_there else None
        self.former = None
        if verdict is None:
            self._was_there = False  # a verdict that is written from now on is this attempt's
        elif self._was_there and (self._began_ns is None or written_ns <= self._began_ns):
            self.former = verdict
            return None
        return verdict

    def is_there(self) -> bool:
        """Whether there is a verdict, of any attempt or job."""
        return self._path.exists()

    def _begin(self) -> int | None:
        """When this process began, by the file system's clock; None if the folder cannot be written to."""
        probe = self._run_dir / f".agent-{secrets.token_hex(8)}"
        try:
            fd = os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except OSError:
            return None
        try:
            now_ns = os.fstat(fd).st_mtime_ns
        finally:
            os.close(fd)
            with contextlib.suppress(OSError):
                probe.unlink()
        age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - this_process().start / os.sysconf("SC_CLK_TCK")
        return now_ns - int((age_s - MARGIN_S) * 1e9)
