"""Releases the Slurm allocation of a job that has lost the node with its batch script.

With `--no-kill`, Slurm lets such a job continue. When training ends, no batch script is left whose exit would release
the allocation, so it would stay idle until its time limit. An agent therefore releases it if `srun` is gone too.

The agent first asks whether Slurm still runs this attempt on this node. An agent whose slurmstepd was killed is an
orphan that `scancel` cannot reach, and its node may already belong to another attempt or another job.
"""

import signal
from collections.abc import Callable, Mapping
from contextlib import suppress

import trio

from ...protocol.exit_codes import ExitCode

COMMAND_TIMEOUT_S = 30.0
"""The timeout of a Slurm command."""
CONNECT_S = 5.0
"""The timeout for connecting to srun."""
UNKNOWN_JOB = "Invalid job id"
"""The error that squeue prints for a job that ended several minutes ago."""


class Allocation:
    """The Slurm job that this agent is a task of."""

    def __init__(self, environ: Mapping[str, str], node: str, log: Callable[[str], None]) -> None:
        """node: this machine's name in Slurm; log: called with each line to log"""
        array, number = environ.get("SLURM_ARRAY_JOB_ID"), environ.get("SLURM_ARRAY_TASK_ID")
        # Use the array syntax, because one task of a job array shares its id with the whole array.
        self._job = f"{array}_{number}" if array else environ["SLURM_JOB_ID"]
        self._restarts = environ.get("SLURM_RESTART_COUNT", "0")
        self._srun = environ.get("SLURM_SRUN_COMM_HOST", ""), environ.get("SLURM_SRUN_COMM_PORT", "")
        self._node = node
        self._log = log
        self._preempted = False

    async def is_over(self) -> str | None:
        """Return why Slurm no longer runs the job's attempt on this node; empty if it does, None if Slurm fails."""
        where = (f"--jobs={self._job}", f"--nodelist={self._node}", "--states=RUNNING")
        stdout, stderr = await _run("squeue", "--noheader", *where, "--Format=RestartCnt,PreemptTime")
        restarts, _, preempted = stdout.partition(" ")
        if restarts == self._restarts:
            self._preempted = preempted.strip().startswith("2")  # a timestamp starts with the year
            return ""
        if stderr and UNKNOWN_JOB not in stderr:
            self._log(f"cannot determine whether job {self._job} still runs here: {stderr}")
            return None
        return f"Slurm no longer runs attempt {int(self._restarts) + 1} of job {self._job} on {self._node}"

    async def end(self, code: int, turn_s: float = 0.0) -> None:
        """Cancel the allocation if its batch script is gone, or requeue the job if the script would have done so.

        turn_s: how long to wait first, so that agents take turns. SIGTERM from Slurm means that another agent has
            acted.
        """
        with trio.open_signal_receiver(signal.SIGTERM) as ended, trio.move_on_after(turn_s):
            async for _ in ended:
                return
        if await self._srun_lives() or await self.is_over():
            return
        again = code == ExitCode.REQUEUE or (code == ExitCode.TERMINATED and self._preempted)
        command = ("scontrol", "requeue", self._job) if again else ("scancel", self._job)
        self._log(f"the job ended with code {code} and its batch script is gone; running {' '.join(command)}")
        _, stderr = await _run(*command)
        if stderr:
            self._log(f"{command[0]} failed, so the allocation remains until you cancel it: {stderr}")

    async def _srun_lives(self) -> bool:
        host, port = self._srun
        with trio.move_on_after(CONNECT_S), suppress(OSError, ValueError):
            await (await trio.open_tcp_stream(host, int(port))).aclose()
            return True
        return False


async def _run(*command: str) -> tuple[str, str]:
    """Run a Slurm command and return its stdout and stderr.

    The exit code is ignored, because the agent's reaper may have collected it.
    """
    try:
        with trio.move_on_after(COMMAND_TIMEOUT_S):
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
            return done.stdout.decode(errors="replace").strip(), done.stderr.decode(errors="replace").strip()
    except OSError as error:
        return "", f"{command[0]}: {error.strerror}"
    return "", f"{command[0]} did not respond within {COMMAND_TIMEOUT_S:g} s"
