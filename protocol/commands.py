"""Runs a short command, such as `squeue`, for a task of the agent's or the controller's event loop.

`trio.run_process` cannot be cancelled while it starts its process. That start blocks while a file system stalls, and
would then hold up a kill or a stop.
"""

import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio

from .blocking import run_abandonable

KILL_WAIT_S = 1.0
"""How long a cancellation waits for the end of the command."""


async def run_process(
    command: Sequence[str], env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[bytes]:
    """Return the exit code and the output of `command`. Raises OSError.

    A cancellation kills the command's process group, because a site may have wrapped the command in a script.
    """
    run = _Run(command, env)
    try:
        return await run_abandonable(run.complete)
    except trio.Cancelled:
        if run.abandon():
            with trio.move_on_after(KILL_WAIT_S, shield=True):
                await run_abandonable(run.ended.wait, KILL_WAIT_S)
        raise


class _Run:
    """One run of a command. `complete` blocks, and any other thread may call `abandon`."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str] | None) -> None:
        self._command = command
        self._env = env
        self._process: subprocess.Popen[bytes] | None = None
        self._has_begun = False
        self._is_abandoned = False
        self.ended = threading.Event()

    def complete(self) -> subprocess.CompletedProcess[bytes]:
        self._has_begun = True
        try:
            # Without a new session, Python may use `os.posix_spawn`, which holds the GIL while it blocks.
            process = subprocess.Popen(
                self._command,
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,
            )
            self._process = process
            if self._is_abandoned:
                self.abandon()
            stdout, stderr = process.communicate()
        finally:
            self.ended.set()
        return subprocess.CompletedProcess(self._command, process.returncode, stdout, stderr)

    def abandon(self) -> bool:
        """Kill the command now, or as soon as it has started. Return whether `complete` has been called."""
        self._is_abandoned = True
        if self._process is not None and self._process.returncode is None:
            with suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
        return self._has_begun
