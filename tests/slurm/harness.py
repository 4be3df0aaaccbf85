"""Submits jobs to a real Slurm cluster with the unmodified example batch script, and observes them."""

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from perdure.protocol.host.process_id import is_stopped, start_time
from perdure.protocol.host.syscalls import pidfd_open

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "examples" / "slurm" / "job.sbatch"
TRAINER = Path(__file__).with_name("trainer.py")
KEEP_RUNNING = Path(__file__).parent / "cluster" / "keep-running.sh"
WITHIN_S = 150.0
OVER = ("COMPLETED", "FAILED", "CANCELLED", "NODE_FAIL", "TIMEOUT", "OUT_OF_MEMORY")
SYS_PIDFD_GETFD = 438
TCP_REPAIR = 19


def slurm(*command: str) -> str:
    """Run a Slurm command and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
    return done.stdout


def until(condition: Callable[[], Any], what: str | Callable[[], str], within_s: float = WITHIN_S) -> Any:
    """Wait until `condition` returns a true value, and return it. On timeout, fail with the message `what`."""
    began = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began
        assert waited_s < within_s, f"not within {within_s:g} s: {what() if callable(what) else what}"
        time.sleep(0.05 if waited_s < 2 else 0.25)  # many conditions start a command of Slurm
    return value


class SlurmJob:
    """A Slurm job. `folder` holds its run directory, its output and its trainers' events."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.run_dir = folder / "run"
        self.output = folder / "output"
        self.id = ""

    def submit(
        self,
        *command: str,
        options: tuple[str, ...] = (),
        ranks: int = 2,
        script: Path = SCRIPT,
        own_run_dir: bool = True,
        **knobs: object,
    ) -> "SlurmJob":
        """Submit the job with sbatch.

        `command` is what each rank runs (default: trainer.py). `ranks` is the number of ranks per task. With
        `own_run_dir=False` the batch script chooses the run directory, as job arrays require.
        """
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM_JOB"))}
        environ |= {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            **({"PERDURE_RUN_DIR": str(self.run_dir)} if own_run_dir else {}),
            "RANKS_PER_TASK": str(ranks),
            "OMP_NUM_THREADS": "1",
        }
        environ |= {f"PERDURE_{name.upper()}": str(value) for name, value in knobs.items()}
        where = (f"--chdir={self.folder}", f"--output={self.output}", "--parsable", *options)
        command = command or ("python", str(TRAINER), str(self.folder))
        done = subprocess.run(
            ["sbatch", *where, str(script), *command], env=environ, capture_output=True, text=True, timeout=30
        )
        assert done.returncode == 0, done.stderr
        self.id = done.stdout.strip()
        return self

    # ---- observing the job --------------------------------------------------------------------------------------

    def describe(self) -> str:
        """Return the job's Slurm state and output, for failure messages."""
        output = self.output.read_text() if self.output.exists() else "no output"
        return f"job {self.id}: {self.slurm_state()}\n{output}"

    def slurm_state(self) -> dict[str, str]:
        fields = slurm("scontrol", "show", "job", "--oneliner", self.id).split()
        return dict(field.split("=", 1) for field in fields if "=" in field)

    def ranks(self, round: int, attempt: int = 1) -> dict[int, dict[str, Any]]:
        """Return the events that the ranks recorded on entering `round`, by rank."""
        path = self.folder / "events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []  # complete lines only
        reported = [json.loads(line) for line in lines]
        return {
            each["rank"]: each
            for each in reported
            if each["round"] == round and int(each["SLURM_RESTART_COUNT"] or 0) + 1 == attempt
        }

    def wait_round(self, round: int, size: int, attempt: int = 1) -> dict[int, dict[str, Any]]:
        """Wait until `round` has world size `size` and all its ranks have entered. Return their events."""

        def complete() -> bool:
            ranks = self.ranks(round, attempt)
            return sorted(ranks) == list(range(size)) and all(each["world"] == size for each in ranks.values())

        until(complete, lambda: f"round {round} with {size} ranks; {self.describe()}")
        return self.ranks(round, attempt)

    def endpoint(self) -> dict[str, Any]:
        return self._json("endpoint.json")

    def verdict(self) -> dict[str, Any]:
        return self._json("verdict.json")

    def _json(self, name: str) -> dict[str, Any]:
        try:
            return json.loads((self.run_dir / name).read_bytes())
        except FileNotFoundError:
            return {}

    def log(self, event: str) -> list[dict[str, Any]]:
        """Return the job's log records of type `event`."""
        path = self.run_dir / "perdure.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []  # complete lines only
        return [line for line in map(json.loads, lines) if line["event"] == event]

    # ---- controlling the job ------------------------------------------------------------------------------------

    def let_rank_exit(self, rank: int, code: int) -> None:
        draft = self.folder / "draft"
        draft.write_text(str(code))
        draft.rename(self.folder / f"exit-{rank}")

    def finish(self) -> tuple[str, str]:
        (self.folder / "finish").touch()
        return self.wait_end()

    def wait_end(self) -> tuple[str, str]:
        """Wait for the job to end. Return its Slurm state and its exit code as `code:signal`."""
        until(lambda: self.slurm_state()["JobState"] in OVER, lambda: f"the end; {self.describe()}")
        state = self.slurm_state()
        return state["JobState"], state["ExitCode"]

    def clean_up(self) -> None:
        """Cancel the job and wait until all its processes are gone."""
        if self.id:
            slurm("scancel", self.id)
            until(lambda: not slurm("squeue", "-h", "-j", self.id), f"job {self.id} leaves the queue")
            # Without cgroups, Slurm leaves an orphaned srun, which waits for a lost task a little longer than KillWait.
            until(lambda: not self.left(), lambda: f"left of {self.id}: {self.left()}", 45.0)

    def left(self) -> list[str]:
        return [" ".join(command_of(pid)) for pid in processes(SLURM_JOB_ID=self.id)]

    def srun(self) -> int:
        """Return the pid of the batch script's srun, not of its child with the same name."""
        found = {pid for pid in processes(SLURM_JOB_ID=self.id) if command_of(pid)[0] == "srun"}
        return next(pid for pid in found if parent_of(pid) not in found)


# ---- the cluster, whose nodes are all on this machine ------------------------------------------------------------


def processes(**variables: str) -> Iterator[int]:
    """Yield the pids of the cluster's live processes that have these environment variables."""
    variables["SLURM_CONF"] = os.environ["SLURM_CONF"]
    wanted = {f"{name}={value}".encode() for name, value in variables.items()}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            environ = set((folder / "environ").read_bytes().split(b"\0"))
            state = (folder / "stat").read_bytes().rpartition(b")")[2].split()[0]
            if wanted <= environ and state != b"Z":
                yield int(folder.name)


def command_of(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except OSError:
        return [""]


def node_daemon(node: str) -> int | None:
    """Return the pid of the slurmd of `node`, or None if it does not run on this machine."""
    for pid in processes():
        words = command_of(pid)
        if words[0].endswith("slurmd") and words[1:3] == ["-N", node]:
            return pid
    return None


def parent_of(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    except OSError:
        return 0


def step_daemon(pid: int) -> int | None:
    """Return the pid of the slurmstepd that started `pid`, if any."""
    parent = parent_of(pid)
    with suppress(OSError):
        if Path(f"/proc/{parent}/comm").read_text().strip() == "slurmstepd":
            return parent
    return None


def cluster_directory() -> Path:
    return Path(os.environ["SLURM_CONF"]).parents[1]


def shared_memory(node: str) -> Path:
    """Return the directory that the steps on `node` see as /dev/shm."""
    return cluster_directory() / "nodes" / node / "shm"


def processes_on(node: str) -> list[int]:
    """Return the pids of a node's daemon and of its steps, parents first."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (folder / "root/dev/shm").samefile(shared_memory(node)):
                found.append(int(folder.name))
    found.sort(key=lambda pid: (start_time(pid) or 0, pid))
    daemon = node_daemon(node)
    return found if daemon is None else [daemon, *found]


def _signal_all(pids: list[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def silence_node(node: str) -> None:
    """Crash a node as its peers see it: nothing answers, no connection is closed, and its file locks stay.

    Its processes are stopped until `boot_node`. Parents are stopped first, so that none sees a child stop.
    """
    assert node_daemon(node) is not None, f"slurmd -N {node} does not run here"
    stopped: set[int] = set()
    while running := [pid for pid in processes_on(node) if pid not in stopped]:
        _signal_all(running, signal.SIGSTOP)
        stopped.update(running)


def _kill_processes_on(node: str) -> None:
    # Parents are killed last, because the kernel wakes stopped children when they are orphaned.
    def is_empty() -> bool:
        pids = processes_on(node)
        _signal_all(pids[::-1], signal.SIGKILL)
        return not pids

    until(is_empty, f"the processes of {node} end")


def kill_node(node: str) -> None:
    """Kill all processes of a node. Unlike after a crash, its peers see their connections close."""
    silence_node(node)
    _kill_processes_on(node)


def _forget_connections(pid: int) -> None:
    """Let the connections of a process end without a FIN or a reset. A peer learns of that only when it writes."""
    with suppress(ProcessLookupError, FileNotFoundError), open(pidfd_open(pid), "rb", buffering=0) as process:
        for name in os.listdir(f"/proc/{pid}/fd"):
            if not os.readlink(f"/proc/{pid}/fd/{name}").startswith("socket:"):
                continue
            copy = ctypes.CDLL(None).syscall(SYS_PIDFD_GETFD, process.fileno(), int(name), 0)
            if copy < 0:  # the process has exited
                return
            with socket.socket(fileno=copy) as connection, suppress(OSError):  # only a TCP connection has the option
                connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)


def boot_node(node: str, *, new_kernel: bool = True) -> None:
    """Bring a silent or killed node back, without its processes, its connections and its /dev/shm.

    With `new_kernel=False`, Slurm sees no reboot, as when the node is a pod that restarts.
    """
    for pid in processes_on(node):
        _forget_connections(pid)
    _kill_processes_on(node)
    slurm("find", f"{shared_memory(node)}/", "-mindepth", "1", "-delete")
    command = ["slurmd", "-N", node]
    if new_kernel:
        shared_memory(node).with_name("boot_id").write_text(f"{uuid.uuid4()}\n")
        command.append("-b")
    slurm("bash", str(KEEP_RUNNING), *command)
    until(lambda: node_daemon(node), f"slurmd -N {node} runs")


def node_state(node: str) -> str:
    """Return the state that sinfo prints, such as `idle`, `allocated*` for a node that does not respond, or `down*`."""
    return slurm("sinfo", "--noheader", "--Node", f"--nodes={node}", "--format=%T").split()[0]


def wait_for_ending_jobs() -> None:
    """Wait for the jobs that have preempted a test's job, and for all jobs whose nodes still run their epilog."""

    def ending() -> list[str]:
        jobs = slurm("squeue", "--noheader", "--me", "--format=%i %P %T").splitlines()
        return [job for job in jobs if " hi " in job or job.endswith("COMPLETING")]

    until(lambda: not ending(), lambda: f"these jobs leave the queue: {ending()}")


@contextmanager
def slurmctld_away() -> Iterator[None]:
    """Stop slurmctld, and start it again afterwards. It keeps its jobs. Slurm's commands fail meanwhile."""
    pid = int((cluster_directory() / "pids" / "slurmctld.pid").read_text())
    os.kill(pid, signal.SIGTERM)
    until(lambda: command_of(pid) == [""], "slurmctld exits")
    try:
        yield
    finally:
        slurm("slurmctld")
        until(lambda: subprocess.run(["sinfo"], capture_output=True, timeout=300).returncode == 0, "slurmctld answers")


@contextmanager
def configured(**options: object) -> Iterator[None]:
    """Run slurmctld with other values in slurm.conf, such as `SlurmdTimeout=300`. The nodes' daemons keep theirs."""
    path = Path(os.environ["SLURM_CONF"])
    original = path.read_text()
    kept = [line for line in original.splitlines() if line.partition("=")[0] not in options]
    try:
        with slurmctld_away():
            path.write_text("\n".join([*(f"{name}={value}" for name, value in options.items()), *kept, ""]))
        yield
    finally:
        with slurmctld_away():
            path.write_text(original)


def heal(nodes: list[str]) -> None:
    """Boot those of the nodes that are silent or killed, and return all of them to service."""
    for node in nodes:
        daemon = node_daemon(node)
        if daemon is None or is_stopped(daemon):
            boot_node(node)

    def idle() -> bool:
        states = dict(line.split() for line in slurm("sinfo", "-h", "-N", "-o", "%N %T").splitlines())
        broken = [node for node in nodes if states[node] != "idle"]
        for node in (each for each in broken if states[each].startswith(("down", "drain"))):
            subprocess.run(["scontrol", "update", f"node={node}", "state=resume"], capture_output=True, timeout=300)
        return not broken

    until(idle, lambda: f"all nodes idle; {slurm('sinfo', '-N', '-l')}")
