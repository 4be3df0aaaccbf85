"""Process identifiers that stay unique although the kernel reuses pids."""

import os
from functools import cache

import msgspec

from .procfs import read_stat


class ProcessId(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one process across all hosts and reboots."""

    boot: str
    """The kernel's boot id."""
    pid: int
    """The pid in the agent's pid namespace."""
    start: int
    """The start time in clock ticks after boot: field 22 of /proc/PID/stat."""


@cache
def boot_id() -> str:
    """Return the kernel's random ID for this boot."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return file.read().strip()


def identify(pid: int) -> ProcessId:
    """Return a globally unique ID of the process that now has `pid`. Its `start` is 0 if there is no such process."""
    return ProcessId(boot_id(), pid, start_time(pid) or 0)


def this_process() -> ProcessId:
    return identify(os.getpid())


def start_time(pid: int) -> int | None:
    """Return the start time of `pid` in clock ticks after boot, or None if there is no such process."""
    return _state_and_start(pid)[1]


def state_of(process: ProcessId) -> str:
    """Return the ps(1) state letter of `process`, such as `S` or `Z`; empty if it does not exist on this host."""
    if process.boot != boot_id():
        return ""
    state, start = _state_and_start(process.pid)
    return state if process.start == start else ""


def is_alive(process: ProcessId) -> bool:
    """Whether `process` exists on this host and is not a zombie."""
    return state_of(process) not in ("", "Z", "X")


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped by a signal such as SIGSTOP."""
    return _state_and_start(pid)[0] == "T"


def _state_and_start(pid: int) -> tuple[str, int | None]:
    """Return the state letter and start time from /proc/PID/stat, or ("", None)."""
    try:
        fields = read_stat(pid)
        return fields[0].decode(), int(fields[19])
    except (OSError, IndexError, ValueError):
        return "", None
