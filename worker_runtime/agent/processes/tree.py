"""Finds and kills the processes that belong to a rank.

A process is identified by its key, `(pid, start time)`. Signals go through a pidfd whose start time is checked after
opening, so an unrelated process that reuses the pid is never signalled.

A rank's tree is every process that descends from the rank, is in its session, or has its marks (see `rank_marks`) in
the environment. Only the marks identify a daemon that double-forked into its own session. All processes are stopped
before any is killed, so that none escapes by forking.

The guard process (`guard.py`) loads this module and must stay small, so keep the imports few.
"""

import os
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from ....protocol.host.syscalls import pidfd_open, pidfd_send_signal

PF_DYING = 0x4 | 0x8 | 0x200
"""Flags of a thread that never runs user code again: PF_EXITING, PF_POSTCOREDUMP, PF_DUMPCORE (linux/sched.h)."""

ENVIRON_LIMIT = 1 << 20
"""The maximum number of bytes read from a process's environment."""

COMMAND_LIMIT = 40
"""How many bytes of a child's command line a log message quotes."""

UNKNOWN_INODE = 1
"""The inode number that /proc lists for a process if it could not create an inode."""

SWEEP_LIMIT = 50
"""The maximum number of scans in `kill_all`. Each scan stops what it finds, so only a fork bomb needs more than two."""


ProcessKey = tuple[int, int]
"""A pid and its start time, which identify a process even if the pid is reused."""


class ProcessEntry:
    """One process, as /proc/PID/stat shows it."""

    __slots__ = ("dead", "flags", "group", "parent", "pid", "runnable", "session", "start", "ticks")

    def __init__(self, pid: int, stat: bytes) -> None:
        # The command name may contain spaces and parentheses, so count fields from the last parenthesis.
        fields = stat.rpartition(b")")[2].split()
        self.pid = pid
        self.dead = fields[0] in (b"Z", b"X")
        self.runnable = fields[0] == b"R"
        self.parent = int(fields[1])
        self.group = int(fields[2])
        self.session = int(fields[3])
        self.flags = int(fields[6])
        self.ticks = sum(map(int, fields[11:15]))
        """The CPU time of the process and its finished children, in clock ticks."""
        self.start = int(fields[19])

    @property
    def key(self) -> ProcessKey:
        return self.pid, self.start


Table = dict[int, ProcessEntry]


def read_entry(pid: int, thread: str = "") -> ProcessEntry | None:
    """Return the /proc entry of `pid` or of one of its threads, or None if that does not exist."""
    try:
        with open(f"/proc/{pid}/task/{thread}/stat" if thread else f"/proc/{pid}/stat", "rb") as file:
            return ProcessEntry(pid, file.read())
    except (OSError, IndexError, ValueError):
        return None


def list_processes() -> Table:
    """Return all processes in this pid namespace."""
    found = (read_entry(int(name)) for name in os.listdir("/proc") if name.isdigit())
    return {entry.pid: entry for entry in found if entry is not None}


class _StartTimes:
    """The start time of each process in the latest scan, by the name and the inode number of its directory in /proc."""

    known: dict[tuple[str, int], int] = {}  # `typing` is too large for the guard process


def list_processes_since(start: int) -> Table:
    """Return at least the processes that have started at the clock tick `start` or later.

    A large node has thousands of kernel threads, and a restart scans /proc several times for each rank. So an older
    process is read only once. A process that reuses its pid gets a directory with another inode number.
    """
    table: Table = {}
    starts: dict[tuple[str, int], int] = {}
    with os.scandir("/proc") as listing:
        directories = [(item.name, item.inode()) for item in listing if item.name.isdigit()]
    for directory in directories:
        name, inode = directory
        known_start = _StartTimes.known.get(directory, start)
        if known_start < start and inode > UNKNOWN_INODE:
            starts[directory] = known_start
        elif (entry := read_entry(int(name))) is not None:
            starts[directory] = entry.start
            table[entry.pid] = entry
    _StartTimes.known = starts
    return table


def is_exiting(pid: int) -> bool:
    """Whether `pid` will never run user code again, because it is dying, a zombie or gone.

    A pidfd, `wait` and closed sockets report a death only after the memory is freed, at about 0.12 ms per MB. The
    thread flags show it immediately. All threads are checked, because others may outlive the main thread.
    """
    leader = read_entry(pid)
    if leader is None:
        return True
    if not _is_dying(leader):
        return False
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return True
    return all(_is_dying(read_entry(pid, thread)) for thread in threads)


def _is_dying(thread: ProcessEntry | None) -> bool:
    return thread is None or thread.dead or bool(thread.flags & PF_DYING)


def command_of(pid: int) -> str:
    """Return the start of `pid`'s command line for a log message, or its short name if the command line is empty."""
    for name, separator in (("cmdline", b"\0"), ("comm", b"\n")):
        try:
            with open(f"/proc/{pid}/{name}", "rb") as file:
                words = file.read(COMMAND_LIMIT).replace(separator, b" ").decode("utf-8", "backslashreplace").split()
        except OSError:
            return "gone"
        if words:
            return " ".join(words)
    return "gone"


def has_marks(pid: int, marks: Iterable[bytes]) -> bool:
    """Whether the initial environment of `pid` contains all `marks` (`NAME=value`)."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            environment = set(file.read(ENVIRON_LIMIT).split(b"\0"))
    except OSError:
        return False
    return environment.issuperset(marks)


def rank_marks(token: str, slot: str, generation: int) -> tuple[bytes, ...]:
    """Return the environment entries that all processes of one rank inherit."""
    return (
        f"PERDURE_TOKEN={token}".encode(),
        f"PERDURE_SLOT={slot}".encode(),
        f"PERDURE_GENERATION={generation}".encode(),
    )


def descendants(table: Table, root: int) -> set[int]:
    """Return the pids of all descendants of `root` in `table`, excluding `root`."""
    children: dict[int, list[int]] = {}
    for entry in table.values():
        children.setdefault(entry.parent, []).append(entry.pid)
    found: set[int] = set()
    waiting = list(children.get(root, ()))
    while waiting:
        pid = waiting.pop()
        if pid not in found:
            found.add(pid)
            waiting.extend(children.get(pid, ()))
    return found


def family(root: ProcessKey, marks: tuple[bytes, ...]) -> list[ProcessEntry]:
    """Return the live processes in the tree of the process `root` (pid, start time), including that process.

    Orphans are searched only among the descendants of this process, which must be a subreaper. After `root` has been
    reaped its pid may be reused, so only the marks are used.
    """
    pid, start = root
    subreaper = read_entry(os.getpid())
    table = list_processes_since(min(start, subreaper.start if subreaper else 0))
    leader = table.get(pid)
    ours = leader is not None and leader.start == start
    own = {pid, *descendants(table, pid)} if ours else set[int]()
    result: list[ProcessEntry] = []
    for candidate in own | descendants(table, os.getpid()):
        entry = table[candidate]
        if entry.dead or entry.start < start:
            continue
        if candidate in own or (ours and entry.session == pid) or has_marks(candidate, marks):
            result.append(entry)
    return result


def marked(marks: tuple[bytes, ...]) -> list[ProcessEntry]:
    """Return all other live processes on this machine that have `marks` in their environment."""
    me = os.getpid()
    return [e for e in list_processes().values() if e.pid != me and not e.dead and has_marks(e.pid, marks)]


def is_living(key: ProcessKey) -> bool:
    """Whether the process `key` (pid, start time) exists and is not a zombie."""
    entry = read_entry(key[0])
    return entry is not None and entry.start == key[1] and not entry.dead


def open_process(key: ProcessKey, *, is_polled: bool = True) -> int | None:
    """Return a pidfd for the process `key` (pid, start time), or None if it is gone or its pid was reused."""
    pid, start = key
    try:
        handle = pidfd_open(pid, is_polled=is_polled)
    except OSError:
        return None
    # A pidfd always refers to the same process, so one check of the start time after opening is enough.
    entry = read_entry(pid)
    if entry is None or entry.start != start:
        os.close(handle)
        return None
    return handle


def send(key: ProcessKey, number: int) -> bool:
    """Signal the process `key` (pid, start time). Return False if it is gone or may not be signalled."""
    handle = open_process(key, is_polled=False)
    if handle is None:
        return False
    try:
        pidfd_send_signal(handle, number)
    except OSError:
        return False
    finally:
        os.close(handle)
    return True


def kill_all(find: Callable[[], list[ProcessEntry]], pinned: int = 0, within_s: float = 1.0) -> list[ProcessKey]:
    """Kill the processes that `find` returns, and return their keys without waiting for them to exit.

    Processes are stopped until `find` returns no new ones, and only then killed, because a stopped process cannot fork.
    Process groups are also signalled as a whole, which a fork bomb cannot outrun.

    Args:
        pinned: A child that the caller has not reaped, so that its group is safe to signal even if it is dead.
        within_s: How long to keep searching for new processes.
    """
    until = time.monotonic() + within_s
    frozen: set[ProcessKey] = set()
    groups = {pinned} if pinned else set[int]()
    for _ in range(SWEEP_LIMIT):
        new = [entry for entry in find() if entry.key not in frozen]
        groups.update(entry.pid for entry in new if entry.pid == entry.group and send(entry.key, signal.SIGSTOP))
        for entry in new:
            send(entry.key, signal.SIGSTOP)
        _send_groups(groups, signal.SIGSTOP)
        frozen.update(entry.key for entry in new)
        if not new or time.monotonic() > until:
            break
    _send_groups(groups, signal.SIGKILL)
    return [key for key in frozen if send(key, signal.SIGKILL)]


def _send_groups(groups: Iterable[int], number: int) -> None:
    for group in groups:
        with suppress(OSError):
            os.killpg(group, number)
