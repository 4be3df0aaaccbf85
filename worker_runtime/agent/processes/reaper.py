"""Collects the dead orphans of the ranks: the agent is a subreaper, so they become its children.

A child that other code waits for must be claimed (`claim_child`) when it is started, without an await between: the
reaper leaves it alone. This works as PID 1, too, where the kernel sends every orphan.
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

_claimed: set[int] = set()


def claim_child(pid: int) -> int:
    """Keep the reaper from collecting the child `pid`. Returns `pid`."""
    _claimed.add(pid)
    return pid


def release_child(pid: int) -> None:
    _claimed.discard(pid)


async def reap(pid: int, pidfd: int) -> None:
    """Kill a claimed child with SIGKILL, collect it, close `pidfd`. A cancellation does not stop this."""
    kill(pidfd)
    with trio.move_on_after(REAP_S, shield=True):
        await trio.lowlevel.wait_readable(pidfd)
    with suppress(ChildProcessError):
        exit_code(pidfd)
    release_child(pid)  # if it takes longer to die, the reaper collects it
    os.close(pidfd)


def become_subreaper() -> None:
    """From now on every orphan among the descendants of this process becomes its child."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl(PR_SET_CHILD_SUBREAPER): {os.strerror(number)}")


def children() -> list[int]:
    """The pids of this process's children, zombies included."""
    found: list[int] = []
    for thread in os.listdir("/proc/self/task"):
        # The kernel lists children by thread. Those of a thread that ended belong to another one now.
        with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/self/task/{thread}/children") as file:
            found.extend(int(pid) for pid in file.read().split())
    return found


def orphans() -> list[int]:
    """The children that are not claimed, zombies included."""
    return [pid for pid in children() if pid not in _claimed]


def reap_orphans() -> int:
    """Collect every dead child that is not claimed. Returns how many there were."""
    count = 0
    for pid in orphans():
        with suppress(ChildProcessError):
            count += os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG) is not None
    return count


async def reaper(*, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
    """Collect orphans whenever SIGCHLD comes, until cancelled."""
    with trio.open_signal_receiver(signal.SIGCHLD) as wakes:
        reap_orphans()
        task_status.started()
        async for _ in wakes:
            reap_orphans()
