"""Finds a thread of a rank or of its loader that has waited in one read or page fault for READ_BLOCKED_S.

The probes of `directory_probes.py` reach only a file system's metadata server: Lustre answers even `statvfs` from
there. A failover of the data servers shows only in the reads that wait for them, so this module looks at those in
/proc. A probe that read a file would ask one of hundreds of servers, or be answered from the page cache.

Opening a file and asking for its size count as reading it. Lustre asks the data servers for the size, and FUSE lets an
open wait for the file's pending reads.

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
from ....protocol.reports.probes import READ_BLOCKED_S, UNKNOWN_FILE
from ...shared.beat_page import W_STEP
from ..context import AgentContext
from ..processes.rank_process import RankProcess
from ..processes.tree import PF_DYING, ProcessKey, descendants, list_processes_since

INTERVAL_S = 2.5
QUERY_S = 1.0
"""How long the query for the name and the type of a file may take."""

_MACHINE = os.uname().machine
_READS = {"x86_64": (0, 17, 19, 295, 327, 5, 262), "aarch64": (63, 67, 65, 69, 286, 80, 79)}.get(_MACHINE, ())
"""The numbers of the system calls read, pread64, readv, preadv, preadv2, fstat and newfstatat."""
_OPENAT = {"x86_64": 257, "aarch64": 56}.get(_MACHINE)
_NO_CALL = -1
_UNINTERRUPTIBLE = ("D", "I")
"""Most of Lustre's waits have the state I."""
_PATH_MAX = 4096


class Wait(NamedTuple):
    """One system call or page fault of a thread.

    identity: Differs for the thread's next read or fault, even if that has the same arguments.
    link: For a read, the link of its file in /proc.
    path_address: For an open, the address of its path in the thread's memory.
    """

    thread: Path
    identity: tuple[str, ...]
    link: str | None = None
    path_address: int | None = None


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
    if call == ["running"] or (number := int(call[0])) not in (*_READS, _OPENAT, _NO_CALL):
        return None
    link = None
    if number in _READS:
        link = f"{thread}/fd/{int(call[1], 16)}"
        if not os.readlink(link).startswith("/"):  # a pipe or a socket
            return None

    fields = (thread / "stat").read_text(errors="replace").rpartition(")")[2].split()
    state, flags, minor_faults, major_faults = fields[0], int(fields[6]), fields[7], fields[9]
    if state not in ("S", *_UNINTERRUPTIBLE) or flags & PF_DYING:  # a stopped or dying thread is in no call either
        return None
    finished_reads = (thread / "io").read_text()
    identity = (*call, minor_faults, major_faults, finished_reads)
    if number != _OPENAT:
        return Wait(thread, identity, link=link)
    if state in _UNINTERRUPTIBLE:  # unlike the wait for the other end of a named pipe
        return Wait(thread, identity, path_address=int(call[2], 16))
    return None


def _file_of(wait: Wait) -> str | None:
    """Return the file of a wait, unless it is a device, a terminal or a named pipe. A stall may block this."""
    if wait.link is not None:
        return os.readlink(wait.link) if stat.S_ISREG(os.stat(wait.link).st_mode) else None
    if wait.path_address is None:
        return UNKNOWN_FILE
    with open(wait.thread / "mem", "rb", buffering=0) as memory:
        path = os.fsdecode(os.pread(memory.fileno(), _PATH_MAX, wait.path_address).partition(b"\0")[0])
    return None if path.startswith(("/dev/", "/proc/", "/sys/")) else path


class ReadWatch:
    """Compares the waits of successive samples."""

    def __init__(self) -> None:
        self._since: dict[Wait, float] = {}
        self._query_thread = trio.CapacityLimiter(1)
        """A thread that is blocked in the file system keeps this, so that no further ones pile up."""

    async def sample(self, ranks: Collection[ProcessKey], now: float) -> str | None:
        """Return the file of a wait that has lasted for READ_BLOCKED_S, if there is one."""
        waits = await run_abandonable(find_waits, ranks) if ranks else set[Wait]()
        self._since = {wait: self._since.get(wait, now) for wait in waits}
        blocked = [wait for wait, since in self._since.items() if now - since >= READ_BLOCKED_S]
        for wait in sorted(blocked, key=lambda wait: (wait.link is None, wait.path_address is None, wait.thread)):
            with suppress(OSError):  # the wait has just ended
                if (file := await self._query(wait)) is not None:
                    return clean(file)
        return None

    async def _query(self, wait: Wait) -> str | None:
        with trio.move_on_after(QUERY_S):
            return await run_abandonable(_file_of, wait, limiter=self._query_thread)
        # A file server has blocked the query too.
        return UNKNOWN_FILE if wait.link is None else os.readlink(wait.link)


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
