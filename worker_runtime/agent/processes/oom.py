"""Distinguishes an OOM kill from an ordinary SIGKILL.

The kernel's OOM killer does not mark its victim. It only increments `oom_kill` in the victim's memory cgroup
(`memory.oom_control` in cgroup v1, `memory.events` in v2). The counter is read when a rank starts and after it dies.

Ranks usually share one cgroup, so each increment is attributed to at most one death. `poll`, which is called on every
heartbeat, discards increments that the rank survived, for example because a DataLoader worker was the victim.
"""

import time

from ....protocol.host.memory import memory_group
from .tree import is_exiting

SETTLE_S = 1.0
"""A process that survives an increment for this long was not its victim."""

_taken: set[tuple[str, int]] = set()
"""The counter files and values that were already attributed to a rank's death."""


def read_count(path: str) -> int:
    """Return N from the line `oom_kill N` in `path`, or 0 if the line or the file is missing."""
    try:
        with open(path, "rb") as file:
            rows = [line.split() for line in file]
    except OSError:
        return 0
    return next((int(row[1]) for row in rows if len(row) == 2 and row[0] == b"oom_kill"), 0)


def count_file(pid: int) -> str:
    """Return the path of the OOM counter of `pid`'s memory cgroup, or an empty string if there is none."""
    group = memory_group(pid)
    if group is None:
        return ""
    path = group.directory / ("memory.oom_control" if group.version == 1 else "memory.events")
    return str(path) if path.is_file() else ""


class OomWatch:
    """Tracks the OOM kills in the cgroup of one process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._path = count_file(pid)
        self._base = read_count(self._path)
        self._seen = (time.monotonic(), self._base)

    def poll(self) -> None:
        """Discard OOM kills that the process has survived by SETTLE_S. Call this periodically while it runs."""
        now = time.monotonic()
        since, count = self._seen
        if now - since < SETTLE_S or is_exiting(self.pid):
            return
        self._base = count
        self._seen = (now, read_count(self._path))

    def take_kill(self) -> bool:
        """Return whether the OOM killer killed the process. Call this only once, because it consumes a counted kill."""
        for rise in range(self._base + 1, read_count(self._path) + 1):
            if (self._path, rise) not in _taken:
                _taken.add((self._path, rise))
                return True
        return False
