"""Notices that a checkpoint advances which a trainer writes by itself, inside the section `checkpointing`.

Frameworks report no progress, and may write from threads or child processes. So the agent reads the kernel's count of
the bytes that the rank's process tree has written. A short section costs no measurement.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from ...protocol.host.procfs import read_table
from .machine.hang import RankProgress
from .processes.tree import descendants, list_processes

SECTION = "checkpointing"
INTERVAL_S = 5.0
LEAST_BYTES = 4 << 20
"""Less than this in an interval may be log output."""


class OwnSaves:
    """Follows the ranks of one agent, by process ID.

    Attributes:
        advanced_at: When each rank that is in the section was last seen to write.
    """

    def __init__(self) -> None:
        self.advanced_at: dict[int, float] = {}
        self._written: dict[int, int] = {}
        self._due = 0.0

    def sample(self, ranks: Mapping[int, RankProgress], now: float) -> int | None:
        """If a save has advanced since the last sample, return its step, or its count if the trainer has no steps."""
        if now < self._due:
            return None
        saving = {
            pid: page.step if page.step >= 0 else section.before
            for pid, page in ranks.items()
            for section in page.sections
            if section.name == SECTION and now - section.entered >= INTERVAL_S
        }
        table = list_processes() if saving else {}
        before = self._written
        self._written = {pid: io_bytes({pid, *descendants(table, pid)}, "wchar") for pid in saving}
        advanced = [pid for pid in saving.keys() & before if self._written[pid] - before[pid] >= LEAST_BYTES]
        self.advanced_at = {pid: now if pid in advanced else self.advanced_at.get(pid, 0.0) for pid in saving}
        self._due = now + INTERVAL_S
        return max((saving[pid] for pid in advanced), default=None)


def io_bytes(pids: Iterable[int], *counters: str) -> int:
    """Return the sum of these counters in /proc/PID/io, which include a process's reaped children."""
    total = 0
    for pid in pids:
        with suppress(OSError):  # the process is gone, or the kernel keeps no count
            rows = read_table(pid, "io").items()
            total += sum(int(count) for name, count in rows if name in counters)
    return total
