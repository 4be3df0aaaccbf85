"""Reaps the ranks' orphans, which become children of the agent because it is a subreaper (or PID 1).

Code that waits for a child itself must call `register_child` right after starting it, with no await in between. The
reaper skips registered children.
"""

import ctypes
import os
import signal
from contextlib import suppress

import trio

from ....protocol.host.children import exit_code, kill

PR_SET_CHILD_SUBREAPER = 36
"""Linux include/uapi/linux/prctl.h."""

REAP_S = 2.0
"""How long `reap` waits for a process to die of SIGKILL."""

_registered: set[int] = set()


def register_child(pid: int) -> int:
    """Exclude the child `pid` from the agent's reaping of orphans, and return `pid`."""
    _registered.add(pid)
    return pid


def release_child(pid: int) -> None:
    _registered.discard(pid)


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
    found: list[int] = []
    for thread in os.listdir("/proc/self/task"):
        # The kernel lists children per thread. When a thread exits, another thread inherits its children.
        with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/self/task/{thread}/children") as file:
            found.extend(int(pid) for pid in file.read().split())
    return found


def orphans() -> list[int]:
    """Return the child processes that were not passed to `register_child`, including zombies."""
    return [pid for pid in children() if pid not in _registered]


def reap_orphans() -> None:
    """Reap all exited children that were not passed to `register_child`."""
    for pid in orphans():
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)


async def reaper(*, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
    """Reap orphans on every SIGCHLD, until cancelled."""
    with trio.open_signal_receiver(signal.SIGCHLD) as wakes:
        reap_orphans()
        task_status.started()
        async for _ in wakes:
            reap_orphans()
