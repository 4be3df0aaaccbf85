"""The agent's side of the guard (`guard.py`): keeps a guard running, and dismisses it when the agent exits cleanly."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from ....protocol.host.children import RestartLimiter, has_ended, start
from ....protocol.host.notes import Warn
from ....protocol.host.syscalls import pidfd_open
from .guard import BOOT, GOODBYE
from .reaper import reap, release_child
from .starter import start_child

RESTART_PAUSE_S = 0.1
"""The minimum delay before a dead guard is replaced."""
RESTARTS = 3
"""How many guards are replaced without backoff."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 10.0, 600.0
"""The first and the maximum backoff delay."""
EXIT_WAIT_S = 1.0
"""How long the guard may take to exit after GOODBYE."""


async def keep_guard(
    token: str,
    log: Warn,
    is_over: Callable[[], bool] = lambda: True,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Until cancelled, keep a guard running: it kills the processes whose PERDURE_TOKEN is `token` if the agent dies.

    Args:
        is_over: Returns whether all ranks are gone. If they are not at cancellation, the guard is left to kill them.
    """
    restarts = RestartLimiter(RESTARTS, first_pause_s=FIRST_PAUSE_S, longest_pause_s=LONGEST_PAUSE_S)
    while True:
        try:
            pid, write = await _launch()
        except OSError as error:
            log(f"cannot start the guard process ({error}): if this agent is killed, its ranks may keep running")
            task_status.started()
            return
        pidfd = pidfd_open(pid)
        try:
            _send(write, token.encode() + b"\n")
            task_status.started()
            await trio.lowlevel.wait_readable(pidfd)
            log(f"the guard process (pid {pid}) died; restarting it")
        finally:
            is_done = is_over() or has_ended(pidfd)
            if is_done:
                _send(write, GOODBYE)
            os.close(write)
            if is_done:
                with trio.move_on_after(EXIT_WAIT_S, shield=True):
                    await trio.lowlevel.wait_readable(pidfd)
                await reap(pid, pidfd)
            else:  # the guard now kills the ranks, then exits
                release_child(pid)
                os.close(pidfd)
        task_status = trio.TASK_STATUS_IGNORED
        pause_s = restarts.died(trio.current_time())
        await trio.sleep(max(pause_s, RESTART_PAUSE_S))


async def _launch() -> tuple[int, int]:
    """Start the guard, which kills the ranks if the agent dies. Return its pid and pipe's write end. Raises OSError."""
    read, write = os.pipe()
    try:
        launch = partial(
            start,
            [sys.executable, "-S", "-E", "-s", "-c", BOOT, os.path.dirname(os.path.abspath(__file__))],
            # Omit the token, so that the guard does not kill itself. Some Python builds need LD_LIBRARY_PATH.
            env={name: os.environ[name] for name in ("LD_LIBRARY_PATH",) if name in os.environ},
            stdin=read,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            own_session=True,
        )
        pid = await start_child(launch)
    except BaseException:
        os.close(write)
        raise
    finally:
        os.close(read)
    return pid, write


def _send(write: int, data: bytes) -> None:
    with suppress(OSError):
        os.write(write, data)
