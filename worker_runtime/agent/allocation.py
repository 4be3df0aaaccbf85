"""What an agent asks of Slurm when the job has lost the machine with its batch script.

Slurm lets such a job run on (`--no-kill`), and then keeps its allocation with nothing in it until the time limit:
nobody is left whose end would end it. So an agent ends it, if it finds that `srun` is gone, too.

Before anything of that it asks whether Slurm still runs this attempt here. An agent whose slurmstepd was killed is an
orphan that no `scancel` reaches, and another attempt, or somebody else's job, may be on its machine by now.
"""

import signal
from collections.abc import Callable, Mapping
from contextlib import suppress

import trio

from ...protocol.exit_codes import ExitCode

ANSWER_S = 30.0
"""How long one of Slurm's commands may take."""
CONNECT_S = 5.0
"""How long srun may take to accept a connection."""
UNKNOWN_JOB = "Invalid job id"
"""What squeue complains of some minutes after the end of a job."""


class Allocation:
    """The Slurm job that this agent is a task of."""

    def __init__(self, environ: Mapping[str, str], node: str, log: Callable[[str], None]) -> None:
        """node: this machine, as Slurm calls it; log: gets lines for the log"""
        array, number = environ.get("SLURM_ARRAY_JOB_ID"), environ.get("SLURM_ARRAY_TASK_ID")
        # One job of an array has the id of the whole array, too.
        self._job = f"{array}_{number}" if array else environ["SLURM_JOB_ID"]
        self._restarts = environ.get("SLURM_RESTART_COUNT", "0")
        self._srun = environ.get("SLURM_SRUN_COMM_HOST", ""), environ.get("SLURM_SRUN_COMM_PORT", "")
        self._node = node
        self._log = log
        self._preempted = False

    async def is_over(self) -> str | None:
        """Why this attempt is over here; empty if it runs, None if Slurm does not say."""
        where = (f"--jobs={self._job}", f"--nodelist={self._node}", "--states=RUNNING")
        said, trouble = await _ask("squeue", "--noheader", *where, "--Format=RestartCnt,PreemptTime")
        restarts, _, preempted = said.partition(" ")
        if restarts == self._restarts:
            self._preempted = preempted.strip().startswith("2")  # the year
            return ""
        if trouble and UNKNOWN_JOB not in trouble:
            self._log(f"cannot determine whether job {self._job} still runs here: {trouble}")
            return None
        return f"Slurm no longer runs attempt {int(self._restarts) + 1} of job {self._job} on {self._node}"

    async def end(self, code: int, turn_s: float = 0.0) -> None:
        """End the allocation if nobody else will, or queue the job again if the batch script would do that.

        turn_s: when this agent has its turn, of several that want to do it; Slurm's SIGTERM says that one has done it
        """
        with trio.open_signal_receiver(signal.SIGTERM) as ended, trio.move_on_after(turn_s):
            async for _ in ended:
                return
        if await self._srun_lives() or await self.is_over():
            return
        again = code == ExitCode.REQUEUE or (code == ExitCode.TERMINATED and self._preempted)
        command = ("scontrol", "requeue", self._job) if again else ("scancel", self._job)
        self._log(f"the job ended with code {code} and its batch script is gone; running {' '.join(command)}")
        _, trouble = await _ask(*command)
        if trouble:
            self._log(f"{command[0]} failed, so the allocation remains until you cancel it: {trouble}")

    async def _srun_lives(self) -> bool:
        host, port = self._srun
        with trio.move_on_after(CONNECT_S), suppress(OSError, ValueError):
            await (await trio.open_tcp_stream(host, int(port))).aclose()
            return True
        return False


async def _ask(*command: str) -> tuple[str, str]:
    """What a command of Slurm's prints, and its complaint.

    Its exit code is not looked at: the agent's reaper may have collected it.
    """
    try:
        with trio.move_on_after(ANSWER_S):
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
            return done.stdout.decode(errors="replace").strip(), done.stderr.decode(errors="replace").strip()
    except OSError as error:
        return "", f"{command[0]}: {error.strerror}"
    return "", f"{command[0]} did not respond within {ANSWER_S:g} s"
