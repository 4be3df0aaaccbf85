"""Reaps the ranks' orphans, which become children of the agent because it is a subreaper (or PID 1).

The reaper skips registered children. Code that waits for a child itself must therefore start it with `start_child`
(`starter.py`), or call `register_child` before the child can exit.
"""

import ctypes
import os
import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress

import trio

from ....protocol.host.children import exit_code, kill

PR_SET_CHILD_SUBREAPER = 36
"""Linux include/uapi/linux/prctl.h."""

REAP_S = 2.0
"""How long `reap` waits for a process to die of SIGKILL."""

_registered: set[int] = set()
_starting = threading.Lock()
"""Held while a child may exist whose pid is not known yet."""
_is_overdue = threading.Event()
"""Set if the reaper has been held back."""


def register_child(pid: int) -> int:
    """Exclude the child `pid` from the agent's reaping of orphans, and return `pid`."""
    _registered.add(pid)
    return pid


def release_child(pid: int) -> None:
    _registered.discard(pid)


@contextmanager
def holding_back_reaper() -> Generator[None]:
    """Reap no orphan during the block, in which another thread starts a child and registers it."""
    try:
        with _starting:
            yield
    finally:
        if _is_overdue.is_set():
            os.kill(os.getpid(), signal.SIGCHLD)


async def reap(pid: int, pidfd: int) -> None:
    """Kill and reap a child that was passed to `register_child`, and close `pidfd`. Shielded from cancellation."""
    kill(pidfd)
    with trio.move_on_after(REAP_S, shield=True):
        await trio.lowlevel.wait_readable(pidfd)
    with suppress(ChildProcessError):
        exit_code(pidfd)
    release_child(pid)  # the reaper handles a child that dies later
    os.close(pidfd)


def become_subreaper() -> None:
    """Make this process adopt all orphans among its descendants."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl(PR_SET_CHILD_SUBREAPER): {os.strerror(number)}")


def children() -> list[int]:
    """Return the pids of this process's children, including zombies."""
    return [pid for thread_id in os.listdir("/proc/self/task") for pid in _children_of(int(thread_id))]


def _children_of(thread_id: int) -> list[int]:
    """The kernel lists children per thread. When a thread exits, another thread inherits its children."""
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/self/task/{thread_id}/children") as file:
        return [int(pid) for pid in file.read().split()]
    return []


def unregistered_children_of(thread_id: int) -> list[int]:
    return [pid for pid in _children_of(thread_id) if pid not in _registered]


def orphans() -> list[int]:
    """Return the child processes that were not passed to `register_child`, including zombies."""
    return [pid for pid in children() if pid not in _registered]


def reap_orphans() -> None:
    """Reap all exited children that were not passed to `register_child`."""
    _is_overdue.set()  # first, or the start could end without seeing it
    if not _starting.acquire(blocking=False):
        return
    try:
        _is_overdue.clear()
        for pid in orphans():
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)
    finally:
        _starting.release()


async def reaper(*, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
    """Reap orphans on every SIGCHLD, until cancelled."""
    with trio.open_signal_receiver(signal.SIGCHLD) as wakes:
        reap_orphans()
        task_status.started()
        async for _ in wakes:
            reap_orphans()
