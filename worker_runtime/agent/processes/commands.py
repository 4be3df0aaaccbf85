"""Runs a short command as a child of the agent."""

import os
import signal
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import trio

from ....protocol.host.children import start, zombie_exit_code
from ....protocol.host.syscalls import memfd_create, pidfd_open
from .reaper import reap
from .starter import start_child

OUTPUT_BYTES = 1 << 16
"""How much of the end of the output is searched for its last line."""


@dataclass(frozen=True, slots=True)
class Child:
    """A command that `running` has started. output: the descriptor of a file with its stdout and stderr."""

    pid: int
    pidfd: int
    output: int

    async def wait(self) -> int:
        """Return the exit code, or the negated signal number."""
        await trio.lowlevel.wait_readable(self.pidfd)
        return zombie_exit_code(self.pid, self.pidfd)

    def last_line(self) -> str:
        tail = os.pread(self.output, OUTPUT_BYTES, max(os.fstat(self.output).st_size - OUTPUT_BYTES, 0))
        return tail.decode(errors="replace").strip().rpartition("\n")[2]


@asynccontextmanager
async def running(
    command: Sequence[str], environ: Mapping[str, str], *, pass_fds: Sequence[int] = ()
) -> AsyncGenerator[Child]:
    """Start `command`, and kill its process group when the block ends. Raises OSError if it cannot start."""
    with open(memfd_create("perdure-command"), "rb") as file:
        output = file.fileno()
        launch = partial(start, command, env=environ, stdout=output, stderr=output, pass_fds=pass_fds, own_session=True)
        pid = await start_child(launch)
        pidfd = pidfd_open(pid)
        try:
            yield Child(pid, pidfd, output)
        finally:
            with suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
            await reap(pid, pidfd)


async def run_command(command: Sequence[str], environ: Mapping[str, str], limit_s: float) -> tuple[int, str]:
    """Return the exit code of `command` and the last line of its output. Its process group ends with it.

    Raises:
        OSError: If the command cannot start, or takes longer than `limit_s`.
    """
    missing = "start"
    with trio.move_on_after(limit_s):
        async with running(command, environ) as child:
            missing = "result"
            code = await child.wait()
            return code, child.last_line()
    raise TimeoutError(f"no {missing} within {limit_s:g} s")
