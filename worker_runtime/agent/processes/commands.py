"""Runs a short command as a child of the agent."""

import os
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

import trio

from ....protocol.host.children import start, zombie_exit_code
from ....protocol.host.syscalls import memfd_create, pidfd_open
from .reaper import reap
from .starter import start_child

OUTPUT_BYTES = 1 << 16
"""How much of the end of the output is searched for its last line."""


async def run_command(command: Sequence[str], environ: Mapping[str, str], limit_s: float) -> tuple[int, str]:
    """Return the exit code of `command` and the last line of its output. Its process group ends with it.

    Raises:
        OSError: If the command cannot start, or takes longer than `limit_s`.
    """
    with open(memfd_create("perdure-command"), "rb") as file:
        output = file.fileno()
        deadline = trio.current_time() + limit_s
        launch = partial(start, command, env=environ, stdout=output, stderr=output, own_session=True)
        pid = None
        with trio.move_on_at(deadline):
            pid = await start_child(launch)
        if pid is None:
            raise TimeoutError(f"no start within {limit_s:g} s")
        pidfd = pidfd_open(pid)
        try:
            with trio.move_on_at(deadline) as scope:
                await trio.lowlevel.wait_readable(pidfd)
            if scope.cancelled_caught:
                raise TimeoutError(f"no result within {limit_s:g} s")
            code = zombie_exit_code(pid, pidfd)
        finally:
            with suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
            await reap(pid, pidfd)
        tail = os.pread(output, OUTPUT_BYTES, max(os.fstat(output).st_size - OUTPUT_BYTES, 0))
    return code, tail.decode(errors="replace").strip().rpartition("\n")[2]
