"""Finds the processes of a test job by an environment variable that all its descendants inherit."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from perdure.worker_runtime.agent.processes.tree import descendants, list_processes, marked, read_entry, send

Key = tuple[int, int]
"""Pid and start time, which together identify a process even if pids are reused."""


def lives(key: Key) -> bool:
    """Whether the process exists and is not a zombie."""
    entry = read_entry(key[0])
    return entry is not None and entry.start == key[1] and not entry.dead


def is_zombie(key: Key) -> bool:
    """Whether the process is a zombie that its parent has failed to reap.

    Orphans adopted by init, or by the test process as a subreaper, do not count.
    """
    entry = read_entry(key[0])
    return entry is not None and entry.start == key[1] and entry.dead and entry.parent not in (1, os.getpid())


def state_of(pid: int) -> str:
    """Return the state letter from /proc/PID/stat, or "" if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def command_of(pid: int) -> str:
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")[:200]
    return "gone"


def processes_with(mark: str) -> list[Key]:
    return [entry.key for entry in marked((f"FAULTS_MARK={mark}".encode(),))]


def signal_all_with(mark: str, number: int) -> None:
    """Signal all processes of a job, skipping those that exit in the meantime."""
    for key in processes_with(mark):
        send(key, number)


def kill_all_with(mark: str) -> None:
    """Kill all processes of a job as in a power failure: none sees another one die."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        signal_all_with(mark, number)


class Usage:
    """Resource usage of a process: file descriptors, threads and resident memory in MB."""

    def __init__(self, pid: int) -> None:
        self.descriptors = len(os.listdir(f"/proc/{pid}/fd"))
        self.threads = len(os.listdir(f"/proc/{pid}/task"))
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        self.memory_mb = pages * os.sysconf("SC_PAGE_SIZE") / 1e6

    def __repr__(self) -> str:
        return f"{self.descriptors} fds, {self.threads} threads, {self.memory_mb:.1f} MB"


def descendants_of(pid: int) -> set[int]:
    return descendants(list_processes(), pid)


def shared_memory() -> set[str]:
    """Return the names of the machine's shared memory objects. Directories in /dev/shm belong to concurrent tests.

    LLVM's OpenMP, which conda's torch uses, leaves a file for each killed process.
    """
    with os.scandir("/dev/shm") as entries:
        return {entry.name for entry in entries if not entry.is_dir() and not entry.name.startswith("__KMP_")}
