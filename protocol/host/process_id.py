"""A name for a process that stays unique: the kernel reuses pids."""

import os
from functools import cache

import msgspec


class ProcessId(msgspec.Struct, frozen=True, array_like=True):
    """One process of one machine, unique for ever."""

    boot: str
    """The kernel's boot id."""
    pid: int
    """As the agent sees it."""
    start: int
    """When it started, in clock ticks after boot: field 22 of /proc/PID/stat."""


@cache
def boot_id() -> str:
    """The kernel's random id of this boot."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()


def identify(pid: int) -> ProcessId:
    """The process that has `pid` now; its `start` is 0 if there is none."""
    return ProcessId(boot_id(), pid, start_time(pid) or 0)


def this_process() -> ProcessId:
    return identify(os.getpid())


def start_time(pid: int) -> int | None:
    """When `pid` started, in clock ticks after boot; None if there is no such process."""
    return _look_at(pid)[1]


def state_of(process: ProcessId) -> str:
    """Its state as a letter of ps(1), such as `S` or `Z`; empty if there is no such process on this machine."""
    if process.boot != boot_id():
        return ""
    state, start = _look_at(process.pid)
    return state if process.start == start else ""


def is_alive(process: ProcessId) -> bool:
    """Whether `process` lives on this machine; a zombie does not."""
    return state_of(process) not in ("", "Z", "X")


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped by a signal such as SIGSTOP."""
    return _look_at(pid)[0] == "T"


def _look_at(pid: int) -> tuple[str, int | None]:
    """State and start time."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            # The command's name may hold anything, brackets and spaces too: fields are counted from the last bracket.
            fields = file.read().rpartition(b")")[2].split()
        return fields[0].decode(), int(fields[19])
    except (OSError, IndexError, ValueError):
        return "", None
