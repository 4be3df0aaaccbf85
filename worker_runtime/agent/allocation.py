"""Keeps a job that has ended from holding its Slurm allocation, after it has lost a node.

srun waits for a lost task until Slurm marks its node DOWN. So each agent records its exit, and the last one cancels the
step if only lost agents remain (`protocol/run_files/step_files.py`).

With `--no-kill`, Slurm lets a job continue without the node of its batch script. When training ends, no script is left
whose exit would release the allocation. An agent therefore releases it if `srun` is gone too.

The agent first asks whether Slurm still runs this attempt on this node. An agent whose slurmstepd was killed is an
orphan that `scancel` cannot reach, and its node may already belong to another attempt or another job.

A container usually has no Slurm commands. The agent then writes the exit code into the run directory, for the shells
that a generated batch script keeps outside the container (`launchers/batch_script.py`).
"""

import os
import re
import shutil
import signal
import time
from contextlib import suppress

import trio

from ...protocol.blocking import run_abandonable
from ...protocol.commands import run_process
from ...protocol.exit_codes import ExitCode
from ...protocol.host.files import write_atomic
from ...protocol.host.host_lists import compress
from ...protocol.host.notes import Warn
from ...protocol.host.slurm import query_environment, slurm_job
from ...protocol.reports.slurm_job import SQUEUE_FORMAT, parse_slurm_job
from ...protocol.run_files.step_files import StepFiles
from .options import AgentOptions
from .processes import oom

COMMAND_TIMEOUT_S = 30.0
"""The timeout of a Slurm command."""
OUTAGE_S = 600.0
RETRY_S = 5.0
"""For how long, and at which interval, a Slurm command is repeated while slurmctld is away."""
AWAY = re.compile("Unable to contact|timed out|Zero Bytes|standby mode|did not respond")
FILES_S = 10.0
"""The timeout for recording the agent's exit in the run directory."""
CONNECT_S = 5.0
"""The timeout for connecting to srun."""
UNKNOWN_JOB = "Invalid job id"
"""The error that squeue prints for a job that ended several minutes ago."""


class Allocation:
    """The Slurm job that this agent is a task of."""

    def __init__(self, options: AgentOptions, log: Warn) -> None:
        """log: called with each line to log"""
        self._options = options
        environ = options.environ
        self._job = slurm_job(environ)
        self._restarts = environ.get("SLURM_RESTART_COUNT", "0")
        self._srun = environ.get("SLURM_SRUN_COMM_HOST", ""), environ.get("SLURM_SRUN_COMM_PORT", "")
        self._node = environ.get("SLURMD_NODENAME") or options.node
        self._log = log
        self._preempted = False
        self._oom_file = oom.count_file(os.getpid())
        self._former_oom_kills = oom.read_count(self._oom_file)

    async def leave_step(self) -> None:
        """Record this agent's exit, and cancel its step if srun would now wait only for lost agents."""
        nodes: set[str] = set()
        with trio.move_on_after(FILES_S), suppress(OSError):
            nodes = await run_abandonable(self._note_exit)
        if not nodes or not await self._srun_lives():
            return
        step = f"{self._job}.{self._options.environ['SLURM_STEP_ID']}"
        lost = compress(nodes)
        text = f"the job has ended, but srun may wait for the lost tasks on {lost}"
        if not await _has_scancel():
            self._log(f"{text}; this node has no scancel, so if srun does not exit, run: scancel {step}")
            return
        if await self.is_over(outage_s=OUTAGE_S) != "":
            return
        remaining, error = await _run("squeue", "--noheader", f"--jobs={self._job}", f"--nodelist={lost}")
        if remaining or error:  # otherwise Slurm has removed the nodes, and has reported that to srun
            self._log(f"{text}; cancelling step {step}")
            if error := (await _insist("scancel", step))[1]:
                self._log(f"cancelling step {step}: {error}")

    def _note_exit(self) -> set[str]:
        """Record this agent's exit, and return the nodes of the lost tasks that srun still awaits. Blocks."""
        options = self._options
        files = StepFiles(options.run_dir, options.environ)
        is_task = options.environ.get("SLURM_TASK_PID") == str(os.getpid())
        has_seen_oom = oom.read_count(self._oom_file) > self._former_oom_kills
        files.note_exit(options.agent, is_task=is_task, has_seen_oom=has_seen_oom)
        if options.environ.get("SLURM_STEP_NUM_TASKS") != str(options.expected):
            return set()  # the step is not the same as the job
        return files.awaited_nodes(options.expected)

    async def is_over(self, outage_s: float = 0.0) -> str | None:
        """Return why Slurm no longer runs the job's attempt on this node; empty if it does, None if Slurm fails."""
        where = (f"--jobs={self._job}", f"--nodelist={self._node}", "--states=RUNNING")
        stdout, stderr = await _insist("squeue", "--noheader", *where, SQUEUE_FORMAT, outage_s=outage_s)
        state = parse_slurm_job(stdout, self._options.environ, time.time())
        if state is not None and not state.is_requeued:
            self._preempted = state.is_preempted
            return ""
        if stderr and UNKNOWN_JOB not in stderr:
            self._log(f"cannot determine whether job {self._job} still runs here: {stderr}")
            return None
        return f"Slurm no longer runs attempt {int(self._restarts) + 1} of job {self._job} on {self._node}"

    async def is_last_step_after_node_loss(self) -> bool:
        """Whether an allocation with nodes outside this step has lost a node, and runs no other step."""
        began_with = self._options.environ.get("SLURM_JOB_NUM_NODES", "")
        if not began_with.isdecimal() or began_with == self._options.environ.get("SLURM_STEP_NUM_NODES"):
            return False
        left, _ = await _run("squeue", "--noheader", f"--jobs={self._job}", "--format=%D")
        if not left.isdecimal() or int(left) >= int(began_with):
            return False
        steps, error = await _run("squeue", "--noheader", "--steps", f"--jobs={self._job}", "--format=%i")
        return not error and sum(step.rpartition(".")[2].isdecimal() for step in steps.split()) == 1

    async def end(self, code: int, turn_s: float = 0.0) -> None:
        """Cancel the allocation if its batch script is gone, or requeue the job if the script would have done so.

        turn_s: how long to wait first, so that agents take turns. SIGTERM from Slurm means that another agent has
            acted.
        """
        with trio.open_signal_receiver(signal.SIGTERM) as ended, trio.move_on_after(turn_s):
            async for _ in ended:
                return
        if await self._srun_lives() or await self.is_over(outage_s=OUTAGE_S):
            return
        if others := await self._other_jobs():
            self._log(f"the batch script is gone, but the allocation remains for {', '.join(others)}")
            return
        if not await _has_scancel():
            await self._request_release(code)
            return
        again = code == ExitCode.REQUEUE or (code == ExitCode.TERMINATED and self._preempted)
        action = f"{'requeueing' if again else 'cancelling'} Slurm job {self._job}"
        self._log(f"the job ended with code {code} and its batch script is gone; {action}")
        if again:  # that command repeats its requests itself
            _, stderr = await _run(*self._options.requeue, timeout_s=OUTAGE_S + COMMAND_TIMEOUT_S)
        else:
            _, stderr = await _insist("scancel", self._job)
        if stderr:
            self._log(f"{action}: {stderr}")

    async def _other_jobs(self) -> list[str]:
        with trio.move_on_after(COMMAND_TIMEOUT_S):
            return await run_abandonable(self._options.other_jobs)
        return []

    async def _request_release(self, code: int) -> None:
        path = self._options.run_dir / f"release-{self._options.environ['SLURM_JOB_ID']}-{self._restarts}"
        text = f"the job ended with code {code}, its batch script is gone, and this node has no scancel"
        self._log(
            f"{text}; unless `perdure slurm` generated the script with --srun or --prefix, run: scancel {self._job}"
        )
        with trio.move_on_after(COMMAND_TIMEOUT_S), suppress(OSError):
            await run_abandonable(write_atomic, path, b"%d\n" % code)

    async def _srun_lives(self) -> bool:
        host, port = self._srun
        with trio.move_on_after(CONNECT_S), suppress(OSError, ValueError):
            await (await trio.open_tcp_stream(host, int(port))).aclose()
            return True
        return False


async def _has_scancel() -> bool:
    """Whether `scancel` is in PATH. It counts as missing if one of those directories does not respond."""
    with trio.move_on_after(FILES_S):
        return await run_abandonable(shutil.which, "scancel") is not None
    return False


async def _insist(*command: str, outage_s: float = OUTAGE_S) -> tuple[str, str]:
    """Like `_run`, but repeat the command for `outage_s` while slurmctld is away."""
    deadline = trio.current_time() + outage_s
    while True:
        stdout, stderr = await _run(*command)
        if not AWAY.search(stderr) or trio.current_time() >= deadline:
            return stdout, stderr
        await trio.sleep(RETRY_S)


async def _run(*command: str, timeout_s: float = COMMAND_TIMEOUT_S) -> tuple[str, str]:
    """Run a Slurm command and return its stdout and stderr.

    The exit code is ignored, because the agent's reaper may have collected it.
    """
    env = query_environment(os.environ)
    try:
        with trio.move_on_after(timeout_s):
            done = await run_process(command, env)
            return done.stdout.decode(errors="replace").strip(), done.stderr.decode(errors="replace").strip()
    except OSError as error:
        return "", f"{command[0]}: {error.strerror}"
    return "", f"{command[0]} did not respond within {timeout_s:g} s"
