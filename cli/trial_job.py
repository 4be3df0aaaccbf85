"""Runs a job for `perdure selftest` or `perdure rehearse`, and ends all its processes on this node afterwards."""

import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from ..worker_runtime.agent.processes import tree

POLL_S = 0.02
KILL_S = 20.0
"""How long processes get to exit after SIGKILL."""


class TrialJob:
    """A context manager around one `perdure run`.

    Args:
        arguments: The words after `perdure run`.
        mark: The variable of `environment` whose value distinguishes this job's processes from all others.
        output: The file for stdout and stderr.
        stop_s: How long the agent gets to end the job after SIGTERM. With 0, all processes are killed at once.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        mark: str,
        output: Path,
        cwd: Path | None = None,
        stop_s: float = 0.0,
    ) -> None:
        self.output = output
        self._mark = f"{mark}={environment[mark]}".encode()
        self._stop_s = stop_s
        with open(output, "wb") as file:
            # In a session of its own, so that Ctrl-C reaches only this process, which then cleans up.
            self.agent = subprocess.Popen(
                [sys.executable, "-P", "-m", "perdure.cli.main", "run", "--no-plain", *arguments],
                cwd=cwd,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def exit_code(self) -> int | None:
        """Return the agent's exit code, or None while it runs."""
        return self.agent.poll()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._stop_s:
            self.agent.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.agent.wait(self._stop_s)
        deadline = time.monotonic() + KILL_S
        killed = tree.kill_all(lambda: tree.marked((self._mark,)))
        while (left := [key[0] for key in killed if tree.is_living(key)]) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        self.agent.poll()
        if left:
            print(f"perdure: processes {left} still exist {KILL_S:g} s after SIGKILL", file=sys.stderr)
