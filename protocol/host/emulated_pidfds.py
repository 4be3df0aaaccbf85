"""Replaces pidfds on a kernel that lacks `pidfd_open`, such as that of RHEL 8, or in a container that forbids it.

An emulated pidfd is one end of a socket pair. A thread makes it readable when the process has exited. Signals and
`waitid` use the pid, after a comparison of the start time has shown that the pid was not reused.

Unlike with a real pidfd, the exit of a child that a debugger traces is seen only when the debugger releases it.
"""

import _thread
import os
import select
import signal
import socket
from contextlib import suppress
from typing import NamedTuple

from .procfs import read_stat
from .sockets import is_ready

POLL_S = 0.02
"""The interval between checks of a process that is not a child."""

# Indices into the result of `read_stat`.
_STATE = 0
_THREADS = 17
_START_TIME = 19


class _Process(NamedTuple):
    pid: int
    start_time: bytes


_processes: dict[int, _Process] = {}
"""The process of each descriptor. An entry stays until another emulated pidfd gets the same number."""


def open_pidfd(pid: int, *, is_polled: bool) -> int:
    """See `syscalls.pidfd_open`."""
    process = _Process(pid, _read_stat(pid)[_START_TIME])
    pidfd, notifier = socket.socketpair()
    with pidfd:
        if is_polled:
            _start_watching(process, notifier)
        else:
            notifier.close()
        _processes[pidfd.fileno()] = process
        return pidfd.detach()


def pid_of(pidfd: int) -> int:
    """Return the pid of an emulated pidfd. Raises ProcessLookupError if the process has been reaped."""
    process = _processes[pidfd]
    _current_stat(process)
    return process.pid


def _start_watching(process: _Process, notifier: socket.socket) -> None:
    try:
        # `threading` would list the thread among the training script's own.
        _thread.start_new_thread(_notify_of_exit, (process, notifier))
    except RuntimeError as error:
        notifier.close()
        raise BlockingIOError(f"cannot monitor process {process.pid}: {error}") from error


def _notify_of_exit(process: _Process, notifier: socket.socket) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # signals must interrupt the main thread
    with notifier:
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        while not _has_exited(process):
            if is_ready(notifier.fileno(), select.POLLIN, POLL_S):
                return  # the pidfd was closed
        # Closing is not enough, because a forked child may have a copy of the socket.
        with suppress(OSError):
            notifier.shutdown(socket.SHUT_WR)


def _has_exited(process: _Process) -> bool:
    try:
        stat = _current_stat(process)
    except ProcessLookupError:
        return True
    # The state is that of the main thread, which other threads may outlive.
    return stat is not None and stat[_STATE] in (b"Z", b"X") and int(stat[_THREADS]) <= 1


def _current_stat(process: _Process) -> list[bytes] | None:
    """Return `read_stat` of a process, or None if that fails at present. Raises ProcessLookupError if it is gone."""
    try:
        stat = _read_stat(process.pid)
    except ProcessLookupError:
        raise
    except OSError:
        return None  # for example, no descriptor is free
    if stat[_START_TIME] != process.start_time:
        raise ProcessLookupError(f"another process has the pid {process.pid}")
    return stat


def _read_stat(pid: int) -> list[bytes]:
    try:
        return read_stat(pid)
    except FileNotFoundError:
        raise ProcessLookupError(f"no process has the pid {pid}") from None
