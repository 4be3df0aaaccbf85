"""The agent's side of the guard (`guard.py`): keeps one running, and tells it of an orderly end."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

import trio

from ....protocol.host.children import RestartLimiter, has_ended, start
from .guard import BOOT, GOODBYE
from .reaper import claim_child, reap, release_child

RESTART_PAUSE_S = 0.1
"""The pause between a guard that died and the next one."""
RESTARTS = 3
"""So many guards are replaced at once; then the pauses grow,"""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 10.0, 600.0
"""from the first to the second length."""
FAREWELL_S = 1.0
"""How long the guard may take to end after a goodbye."""


async def keep_guard(
    token: str,
    log: Callable[[str], None],
    is_over: Callable[[], bool] = lambda: True,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Guard every process with PERDURE_TOKEN=`token` in its environment, until cancelled.

    is_over: whether no rank is left then. If not, this agent ends by an error, and the guard does its work.

    A guard that dies is replaced.
    """
    restarts = RestartLimiter(RESTARTS, first_pause_s=FIRST_PAUSE_S, longest_pause_s=LONGEST_PAUSE_S)
    while True:
        try:
            pid, write = _launch()
        except OSError as error:
            log(f"cannot start the guard process ({error}): if this agent is killed, its ranks may keep running")
            task_status.started()
            return
        pidfd = os.pidfd_open(pid)
        try:
            _tell(write, token.encode() + b"\n")
            task_status.started()
            await trio.lowlevel.wait_readable(pidfd)
            log(f"the guard process (pid {pid}) died; restarting it")
        finally:
            is_done = is_over() or has_ended(pidfd)
            if is_done:
                _tell(write, GOODBYE)
            os.close(write)
            if is_done:
                with trio.move_on_after(FAREWELL_S, shield=True):
                    await trio.lowlevel.wait_readable(pidfd)
                await reap(pid, pidfd)
            else:  # it has work to do now, and ends by itself
                release_child(pid)
                os.close(pidfd)
        task_status = trio.TASK_STATUS_IGNORED
        restarts.died(trio.current_time())
        await trio.sleep(max(restarts.pause_s(trio.current_time()), RESTART_PAUSE_S))


def _launch() -> tuple[int, int]:
    """Start a guard. Returns its pid, claimed, and the writing end of its pipe. Raises OSError."""
    read, write = os.pipe()
    try:
        pid = start(
            [sys.executable, "-S", "-E", "-s", "-c", BOOT, os.path.dirname(os.path.abspath(__file__))],
            # Without the token, so that the guard does not find itself. Some Pythons do not start without the other.
            env={name: os.environ[name] for name in ("LD_LIBRARY_PATH",) if name in os.environ},
            stdin=read,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            own_session=True,
        )
    except OSError:
        os.close(write)
        raise
    finally:
        os.close(read)
    return claim_child(pid), write


def _tell(write: int, data: bytes) -> None:
    with suppress(OSError):
        os.write(write, data)
