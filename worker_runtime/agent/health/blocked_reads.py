"""Finds a thread of a rank or of its loader that has waited in one read or page fault for READ_BLOCKED_S.

The probes of `directory_probes.py` reach only a file system's metadata server: Lustre answers even `statvfs` from
there. A failover of the data servers shows only in the reads that wait for them, so this module looks at those in
/proc. A probe that read a file would ask one of hundreds of servers, or be answered from the page cache.

/proc does not give the address of a page fault, so any fault that lasts so long is taken for one in a mapped file.
A node whose ranks finish steps is not examined.
"""

import os
import stat
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

from ....protocol.blocking import run_abandonable
from ....protocol.host.text import clean
from ....protocol.messages.controller_agent import SlotPhase
from ....protocol.names import Slot
from ....protocol.reports.probes import MAPPED_FILE, READ_BLOCKED_S
from ...shared.beat_page import W_STEP
from ..context import AgentContext
from ..processes.rank_process import RankProcess
from ..processes.tree import PF_DYING, ProcessKey, descendants, list_processes_since

INTERVAL_S = 2.5
STAT_S = 1.0
"""How long the query for the type of an open file may take."""

_READS = {"x86_64": (0, 17, 19, 295, 327), "aarch64": (63, 67, 65, 69, 286)}.get(os.uname().machine, ())
"""The numbers of the system calls read, pread64, readv, preadv and preadv2."""
_NO_CALL = -1


class Wait(NamedTuple):
    """One read or page fault of a thread.

    link: The open file's link in /proc; None for a page fault.
    identity: Differs for the thread's next read or fault, even if that has the same arguments.
    """

    thread: Path
    link: str | None
    identity: tuple[str, ...]


def find_waits(ranks: Collection[ProcessKey]) -> set[Wait]:
    """Return the current waits of these processes and their descendants. Reads only /proc."""
    table = list_processes_since(min(start for _, start in ranks))
    pids = {pid for rank, _ in ranks for pid in (rank, *descendants(table, rank))}
    waits: set[Wait] = set()
    for thread in _threads_of(pids):
        with suppress(OSError, ValueError, IndexError):  # the thread has ended, or the kernel hides its calls
            if (wait := _wait_of(thread)) is not None:
                waits.add(wait)
    return waits


def _threads_of(pids: Collection[int]) -> Iterator[Path]:
    for pid in pids:
        with suppress(OSError):
            yield from Path(f"/proc/{pid}/task").iterdir()


def _wait_of(thread: Path) -> Wait | None:
    # The file has the call's number and its arguments, or -1 outside of a call, or the word "running".
    call = (thread / "syscall").read_text().split()
    if call == ["running"] or int(call[0]) not in (*_READS, _NO_CALL):
        return None
    link = None
    if int(call[0]) != _NO_CALL:
        link = f"{thread}/fd/{int(call[1], 16)}"
        if not os.readlink(link).startswith("/"):  # a pipe or a socket
            return None

    fields = (thread / "stat").read_text(errors="replace").rpartition(")")[2].split()
    state, flags, minor_faults, major_faults = fields[0], int(fields[6]), fields[7], fields[9]
    if state not in ("D", "S") or flags & PF_DYING:  # a stopped or dying thread is in no call either
        return None
    # `io` counts the thread's finished reads.
    return Wait(thread, link, (*call, minor_faults, major_faults, (thread / "io").read_text()))


class ReadWatch:
    """Compares the waits of successive samples."""

    def __init__(self) -> None:
        self._since: dict[Wait, float] = {}
        self._stat_thread = trio.CapacityLimiter(1)
        """A thread that is blocked in the file system keeps this, so that no further ones pile up."""

    async def sample(self, ranks: Collection[ProcessKey], now: float) -> str | None:
        """Return the file of a wait that has lasted for READ_BLOCKED_S, if there is one."""
        waits = await run_abandonable(find_waits, ranks) if ranks else set[Wait]()
        self._since = {wait: self._since.get(wait, now) for wait in waits}
        blocked = [wait for wait, since in self._since.items() if now - since >= READ_BLOCKED_S]
        for link in sorted(wait.link for wait in blocked if wait.link is not None):
            with suppress(OSError):  # the file has just been closed
                if await self._is_regular_file(link):
                    return clean(os.readlink(link))
        return MAPPED_FILE if any(wait.link is None for wait in blocked) else None

    async def _is_regular_file(self, link: str) -> bool:
        """A thread may wait for a terminal or a named pipe forever. Only a file server can block this query."""
        with trio.move_on_after(STAT_S):
            status = await run_abandonable(os.stat, link, limiter=self._stat_thread)
            return stat.S_ISREG(status.st_mode)
        return True


async def watch_reads(context: AgentContext, processes: Mapping[Slot, RankProcess]) -> None:
    """Keep the agent's state machine informed about the blocked reads of `processes`."""
    watch = ReadWatch()
    steps: list[int] = []
    reported = None
    while True:
        await trio.sleep(INTERVAL_S)
        busy = (slot for slot, local in context.machine.slots.items() if local.phase is not SlotPhase.AT_BARRIER)
        ranks = [processes[slot] for slot in busy if slot in processes and not processes[slot].finished]
        earlier_steps = steps
        steps = [rank.beats.words[W_STEP] for rank in ranks]
        keys = [rank.key for rank in ranks] if steps == earlier_steps else []
        try:
            file = await watch.sample(keys, time.monotonic())
        except (OSError, RuntimeError):  # at the limit of open files or threads, the timeouts count as usual
            file = None
        if file != reported:
            reported = file
            context.do(context.machine.reads_changed(file, time.monotonic()))
