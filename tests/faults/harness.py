"""Runs `perdure run` and `perdure controller` as real processes, so that tests can inject faults.

    job = launch("run(fault)", nproc=3)      # a fixture; see conftest.py. The source is a trainer, see trainer_kit.py
    before = job.wait_round(0)               # rank -> process, once all ranks are inside the training function
    os.kill(before[1].pid, signal.SIGKILL)
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 2
    assert job.finish() == 0

No sleep is used for synchronisation. Every wait has a condition and a deadline, and its failure message includes the
job's log. After each test, the fixture asserts that the job has left nothing behind.
"""

import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from perdure.checkpoint_io.format.side_files import RUN_VALUES

from ..cpu_sharing import ALONE_BELOW_S, reserve_cpu
from ..warm import LightPopen, WarmPopen
from .processes import Key, command_of, is_zombie, kill_all_with, lives, processes_with, shared_memory, signal_all_with

KITS = Path(__file__).parent
"""The directory of the modules that test trainers import."""


DEADLINE_S = 120.0
LOOK_S = 0.005
LOOK_SHARE = 0.02
"""Maximum share of a CPU that polling may use. Each poll reads all events or the whole log."""
PERDURE = Path(sys.executable).with_name("perdure")
HEAD = """
import os, signal, sys, time
import perdure
from trainer_kit import has_flag, meet, run, set_flag, emit, wait_flag
"""

SCRIPT = """
import os, signal, sys, time
from script_kit import RANK, RESTART, WORLD, has_flag, meet, set_flag, emit, wait_flag
"""
"""Imports for an unmodified script; see script_kit.py."""

NEEDS_TORCH = re.compile(r"\btorch\b|gloo=True|(saving|results|replicas)_kit|train_gpt")

KNOBS: dict[str, object] = {
    "granularity": "rank",
    "soft_timeout": 20,
    "hard_timeout": 25,
    "heartbeat_interval": 1,
    "heartbeat_timeout": 10,
    "barrier_timeout": 90,
    "completion_timeout": 20,
    "forming_timeout": 60,
    "startup_timeout": 120,
    "takeover_timeout": "off",
    "controller_timeout": 30,
    "termination_grace_time": 0.5,
    "num_job_retries_on_failure": 0,
}
"""Default settings. Requeuing is off, so the exit code shows how the job ended."""

UNEXAMINED: dict[str, object] = {
    "soft_timeout": 300,
    "hard_timeout": 310,
    "heartbeat_timeout": 300,
    "barrier_timeout": 400,
    "completion_timeout": 300,
    "forming_timeout": 300,
    "startup_timeout": 400,
}
"""Switches off the timeouts in a test that sets none of them: all are longer than the test's own `DEADLINE_S`."""

SLOWER_THAN_PEERS = "as long as its peers"

HANGS: dict[str, object] = {"soft_timeout": 2, "hard_timeout": 4}
"""Timeouts for a hang test that runs alone."""

SLOW_HANGS: dict[str, object] = {"soft_timeout": 6, "hard_timeout": 7}
"""Timeouts for a hang test that runs beside others. Work of 8 s outlasts both."""


@dataclass(frozen=True)
class Event:
    """An event that a trainer recorded with `trainer_kit.emit`."""

    event: str
    pid: int
    start: int
    slot: str
    at: float
    round: int = -1
    rank: int = -1
    world: int = 0
    more: dict[str, Any] = field(default_factory=dict[str, Any])

    @property
    def key(self) -> Key:
        return self.pid, self.start


Assignments = dict[int, Event]
"""Rank -> the event that its process recorded in one round."""


def command_line(knobs: Mapping[str, object]) -> list[str]:
    words: list[str] = []
    for name, value in {**KNOBS, **(UNEXAMINED if UNEXAMINED.keys().isdisjoint(knobs) else {}), **knobs}.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            words.append(f"--{flag}" if value else f"--no-{flag}")
        elif value is not None:
            words.append(f"--{flag}={value}")
    return words


def shortest_timeout(options: Sequence[str]) -> float:
    """Return the shortest timeout in a command line.

    0 means that there is no wait, and a warm-up only adds to another timeout. Some timeouts need no machine of their
    own, because tests shorten them only for what never ends: the section `stall`, an exit that hangs, and the wait for
    a dead controller.
    """
    line = re.sub(r"(stall|exit-timeout|takeover-timeout)=[0-4](\.\d+)?\b", rf"\1={ALONE_BELOW_S}", " ".join(options))
    values = " ".join(re.findall(r"(?<!warmup.)timeouts?[= ](?!--)(\S+)", line))
    timeouts = [float(number) for number in re.findall(r"\d+(?:\.\d+)?", values)]
    return min((timeout for timeout in timeouts if timeout > 0), default=float("inf"))


class Job:
    """A real job. `agents` and `controller` are its processes; `controller` is None if an agent starts it."""

    def __init__(
        self,
        folder: Path,
        source: str,
        *,
        nproc: int = 3,
        nodes: Sequence[str] = ("n0",),
        env: Mapping[str, str] | None = None,
        node_env: Mapping[str, Mapping[str, str]] | None = None,
        prefix: Sequence[str] = (),
        prefixes: Mapping[str, Sequence[str]] | None = None,
        host: str = "127.0.0.1",
        run_dir: Path | None = None,
        agent_options: Sequence[str] | None = None,
        head: str = HEAD,
        command: Sequence[str] = (),
        launcher: Callable[[int], Sequence[str]] | None = None,
        cold: bool = False,
        torch: bool = False,
        popen: type[WarmPopen] | None = None,
        **knobs: object,
    ) -> None:
        """Write the trainer to `folder`/train.py and prepare the job, without starting it.

        Args:
            nodes: Node names. Each gets an agent with `nproc` ranks. Several nodes get a standalone controller.
            node_env: Additions to `env`, by node name.
            prefix: Command that wraps each agent.
            prefixes: Overrides of `prefix` by node name, or for "controller".
            host: Address on which a standalone controller listens.
            agent_options: Options for the agents, in place of the settings.
            head: Text that precedes `source`.
            command: What each rank runs, in `folder`.
            launcher: Returns all options of an agent, given its index. No standalone controller is started.
            cold: Start every process by exec; see tests/warm.py.
            torch: Preload torch even though the source does not mention it.
            popen: Starts the agents, with its own Python and preloaded modules.
            **knobs: Settings. None resets an entry of `KNOBS` to perdure's default.
        """
        self.folder = folder
        self.run_dir = run_dir or folder / "run"
        self.mark = secrets.token_hex(8)
        self.agents: dict[str, subprocess.Popen[bytes]] = {}
        self.controller: subprocess.Popen[bytes] | None = None
        self.nproc, self.nodes = nproc, tuple(nodes)
        self._options = command_line(knobs)
        self._agent_options = self._options if agent_options is None else list(agent_options)
        for each in (folder, self.run_dir):
            each.mkdir(exist_ok=True)
        self._temporary = tempfile.mkdtemp(prefix="perdure-")  # socket paths are limited to 108 bytes
        script = folder / "train.py"
        script.write_text(head + textwrap.dedent(source))
        self._popen = popen
        python = sys.executable if popen is None else popen.python
        self._perdure = Path(python).with_name("perdure")
        self._program = list(command) or [python, str(script)]
        self._cold = cold
        self._torch = torch or bool(NEEDS_TORCH.search(head + source + " ".join(command)))
        self._node_env = node_env or {}
        self._prefix = list(prefix)
        self._prefixes = {name: list(words) for name, words in (prefixes or {}).items()}
        self._host, self._launcher = host, launcher
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
        self.env = {
            **kept,
            "FAULTS_MARK": self.mark,
            "FAULTS_FOLDER": str(folder),
            "PYTHONPATH": os.pathsep.join([str(KITS), *filter(None, [kept.get("PYTHONPATH")])]),
            "TMPDIR": self._temporary,
            "TORCHINDUCTOR_CACHE_DIR": str(folder / "inductor"),  # created when an optimizer is used
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            "PERDURE_JOB": f"faults-{self.mark}",
            **(env or {}),
        }
        if cold:  # no template stretches the limit of `auto`; see tests/steady.py
            self.env.setdefault("PERDURE_RESCUE", "on")
        self._shared_memory = shared_memory()
        self._created = datetime.now(UTC)

    # ---- starting and ending ----------------------------------------------------------------------------------

    def start(self) -> "Job":
        agent_options = self._launcher(0) if self._launcher else self._agent_options
        reserve_cpu(shortest_timeout([*self._options, *agent_options]))
        if len(self.nodes) > 1 and self._launcher is None:
            self.start_controller()
        for order, node in enumerate(self.nodes):
            self.start_agent(node, order)
        return self

    def start_agent(self, node: str, order: int = 0) -> subprocess.Popen[bytes]:
        where = ["--nproc", str(self.nproc), "--run-dir", str(self.run_dir)]
        if "SLURM_STEP_ID" not in self.env:  # under Slurm, the step gives the number of agents
            where += ["--agents", str(len(self.nodes))]
        prefix = self._prefixes.get(node, self._prefix)
        options = [*where, *self._agent_options, "--"] if self._launcher is None else self._launcher(order)
        command = [*prefix, str(self._perdure), "run", *options, *self._program]
        self.agents[node] = self._process(node, command, {"PERDURE_NODE": node, **self._node_env.get(node, {})})
        return self.agents[node]

    def start_controller(self) -> subprocess.Popen[bytes]:
        where = ["--run-dir", str(self.run_dir), "--agents", str(len(self.nodes)), "--host", self._host]
        prefix = self._prefixes.get("controller", [])
        command = [*prefix, str(PERDURE), "controller", *where, *self._options]
        self.controller = self._process("controller", command, {})
        return self.controller

    def _process(self, name: str, command: list[str], env: dict[str, str]) -> subprocess.Popen[bytes]:
        warm = (self._popen or WarmPopen) if self._torch and name != "controller" else LightPopen
        with open(self.folder / f"{name}.output", "ab") as output:
            return (subprocess.Popen if self._cold else warm)(
                command,
                env={**self.env, **env},
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def set_flag(self, name: str) -> None:
        """Set a flag, which trainers can wait for with `wait_flag` or poll with `has_flag`."""
        (self.folder / f"said-{name}").touch()

    def finish(self, deadline_s: float = DEADLINE_S) -> int:
        """Let the trainers finish, wait for the job to end, and return its exit code."""
        self.set_flag("release")
        return self.wait_end(deadline_s)

    def wait_end(self, deadline_s: float = DEADLINE_S) -> int:
        """Wait until the agents and the controller have exited, all with the same code. Return that code."""
        self.wait_for(lambda: all(p.poll() is not None for p in self.processes()), "the end of the job", deadline_s)
        codes = {process.returncode for process in self.processes()}
        assert len(codes) == 1, self._explain(f"different exit codes: {codes}")
        return codes.pop()

    def processes(self) -> list[subprocess.Popen[bytes]]:
        return [*self.agents.values(), *([self.controller] if self.controller else [])]

    def kill_everything(self) -> None:
        kill_all_with(self.mark)
        for process in self.processes():
            process.kill()
            process.wait(120)
        shutil.rmtree(self._temporary, ignore_errors=True)

    def kill(self, who: Event, number: int = signal.SIGKILL) -> None:
        """Send a signal to a rank's process. After SIGKILL, wait until the process is dead."""
        os.kill(who.pid, number)
        if number == signal.SIGKILL:
            self.wait_for(lambda: not lives(who.key), f"the death of pid {who.pid}")

    def signal_agent(self, number: int = signal.SIGTERM, node: str = "n0") -> None:
        """Send a signal to an agent once the round runs. A test of an earlier moment signals `agents[node]` itself."""
        self.wait_running()
        self.agents[node].send_signal(number)

    def signal_all(self, number: int = signal.SIGTERM) -> None:
        """Send a signal to every process of the job once the round runs, as `scancel` does."""
        self.wait_running()
        signal_all_with(self.mark, number)

    # ---- trainer events -----------------------------------------------------------------------------------------

    def events(self, event: str | None = None, **wanted: object) -> list[Event]:
        """Return the trainer events so far, filtered by name and by the values in `wanted` (round=1, rank=0, ...)."""
        found: list[Event] = []
        path = self.folder / "events"
        names = Event.__dataclass_fields__.keys()
        for line in path.read_bytes().splitlines() if path.exists() else []:
            record = json.loads(line)
            known = {name: value for name, value in record.items() if name in names}
            each = Event(**known, more={name: value for name, value in record.items() if name not in names})
            if event in (None, each.event) and all(getattr(each, n) == value for n, value in wanted.items()):
                found.append(each)
        return found

    def rounds(self) -> dict[int, Assignments]:
        """Return the `entered` events by round and rank."""
        found: dict[int, Assignments] = {}
        for each in self.events("entered"):
            assert each.rank not in found.get(each.round, {}), self._explain(f"two processes entered as {each}")
            found.setdefault(each.round, {})[each.rank] = each
        return found

    def wait_round(self, index: int, event: str = "entered", deadline_s: float = DEADLINE_S) -> Assignments:
        """Wait until all ranks of round `index` have recorded `event`."""

        def assigned() -> Assignments | None:
            found = {each.rank: each for each in self.events(event, round=index)}
            whole = found and len(found) == next(iter(found.values())).world
            return found if whole else None

        return self.wait_for(assigned, f"every rank to record {event!r} in round {index}", deadline_s)

    def wait_event(self, event: str, deadline_s: float = DEADLINE_S, **wanted: object) -> Event:
        found = self.wait_for(lambda: self.events(event, **wanted), f"a trainer to record {event} {wanted}", deadline_s)
        return found[0]

    # ---- job output ---------------------------------------------------------------------------------------------

    def log(self, event: str | None = None) -> list[dict[str, Any]]:
        """Return the records of perdure.jsonl, optionally only those of type `event`."""
        path = self.run_dir / "perdure.jsonl"
        content = path.read_bytes() if path.exists() else b""
        whole = content[: content.rfind(b"\n") + 1]
        lines = [json.loads(line) for line in whole.splitlines()]
        return [line for line in lines if event in (None, line["event"])]

    def wait_log(self, event: str, text: str = "", deadline_s: float = DEADLINE_S) -> dict[str, Any]:
        """Wait for a log record of type `event` that contains `text`."""
        what = f"a line {event!r} with {text!r} in the log"
        return self.wait_for(lambda: [x for x in self.log(event) if text in x["text"]], what, deadline_s)[0]

    def wait_running(self) -> None:
        """Wait until the controller knows that all ranks have entered the newest round that a trainer has recorded.

        A trainer's event reaches the test before its report reaches the controller. A stop in between has no common
        step, and so saves no checkpoint.
        """
        newest = max((each.round for each in self.events()), default=0)

        def is_start(line: dict[str, Any]) -> bool:
            if line["event"] not in ("running", "recovered") or line["round"] < newest:
                return False
            return datetime.fromisoformat(line["time"]) > self._created  # an earlier job may have used the same log

        self.wait_for(lambda: any(map(is_start, self.log())), f"the controller to log that round {newest} runs")

    def stragglers(self) -> set[int]:
        """Return the ranks that were logged as slower than their peers.

        On a busy machine, any rank may truly become slower than it was before, so such lines are left out.
        """
        lines = [line for line in self.log("straggler") if SLOWER_THAN_PEERS in line["text"]]
        return {rank for line in lines for rank in line["ranks"]}

    def output(self, name: str = "n0") -> str:
        """Return the stdout and stderr of an agent and its children, or of the standalone "controller"."""
        path = self.folder / f"{name}.output"
        return path.read_text(errors="replace") if path.exists() else ""

    def reason(self) -> str:
        """Return why the job ended, from verdict.json."""
        return str(json.loads((self.run_dir / "verdict.json").read_bytes())["cause"])

    def endpoint(self) -> dict[str, Any]:
        return json.loads((self.run_dir / "endpoint.json").read_bytes())

    def controller_pid(self) -> int:
        """Return the pid of the active controller."""
        process = self.endpoint()["process"]
        return int(process[1] if isinstance(process, list) else process["pid"])

    # ---- assertions ---------------------------------------------------------------------------------------------

    def survivors(
        self, before: Assignments, after: Assignments, dead: Collection[int] = (), *, all_assigned: bool = True
    ) -> int:
        """Assert that of the processes in `before`, exactly the ranks in `dead` have died. Return how many survive.

        With `all_assigned`, each survivor must also have a rank in `after`: the same rank, if the world size is
        unchanged.
        """
        healthy = {rank: each for rank, each in before.items() if rank not in dead}
        for rank, each in healthy.items():
            assert lives(each.key), self._explain(f"rank {rank} (pid {each.pid}) was healthy and is dead")
        placed = {each.key: rank for rank, each in after.items()}
        for rank, each in healthy.items() if all_assigned else ():
            now = placed.get(each.key)
            assert now is not None, self._explain(f"rank {rank} (pid {each.pid}) has no rank in the next round")
            assert now == rank or len(before) != len(after), self._explain(f"rank {rank} became rank {now}")
        for rank in dead:
            assert not lives(before[rank].key), self._explain(f"the old process of rank {rank} still lives")
        return len(healthy)

    def assert_rounds(self, count: int) -> None:
        """Assert that the job had exactly the rounds 0 .. count - 1."""
        assert sorted(self.rounds()) == list(range(count)), self._explain(f"rounds {sorted(self.rounds())}")

    def wait_for[T](self, condition: Callable[[], T | None], what: str, deadline_s: float = DEADLINE_S) -> T:
        """Wait until `condition` returns a true value, and return it. Fail if the job ends first."""
        end = time.monotonic() + deadline_s
        while True:
            spent = time.thread_time()
            over = bool(self.processes()) and all(process.poll() is not None for process in self.processes())
            if found := condition():
                return found
            if over:
                raise AssertionError(self._explain(f"the job ended while the test waited for {what}"))
            if time.monotonic() > end:
                raise AssertionError(self._explain(f"{deadline_s:g} s passed without {what}"))
            time.sleep(min(max(LOOK_S, (time.thread_time() - spent) / LOOK_SHARE), 0.1))

    def assert_nothing_left(self, deadline_s: float = 5.0) -> None:
        """Assert that the job has left no process, zombie, shared memory or temporary file."""
        end = time.monotonic() + deadline_s
        seen = {each.key for each in self.events()}
        while left := [*processes_with(self.mark), *filter(is_zombie, seen)]:
            if time.monotonic() > end:
                names = [f"{pid} ({command_of(pid)})" for pid, _ in left]
                raise AssertionError(self._explain(f"processes are left: {names}"))
            time.sleep(LOOK_S)
        # tempfile tests a directory by writing a file with a random name, which a process that is killed then leaves.
        files = [each for each in Path(self._temporary).iterdir() if not re.fullmatch(r"[a-z0-9_]{8}", each.name)]
        assert files == [], files
        names = set(os.listdir(self.run_dir)) - {
            RUN_VALUES,
            ".gitignore",
        }  # a job without `save` stores those values here
        hidden = [name for name in names if name.startswith(".") or name.endswith(".tmp")]
        assert hidden == [], f"temporary files are left in the run directory: {hidden}"
        marks = ("perdure", self.mark, *(f"_{pid}_" for pid, _ in seen))
        shared = [n for n in shared_memory() - self._shared_memory if any(mark in n for mark in marks)]
        assert shared == [], f"shared memory is left: {shared}"

    def _explain(self, text: str) -> str:
        counted = Counter((each.event, each.round) for each in self.events())
        parts = [text, f"events: {dict(counted)}"]
        for name in ("controller", *self.nodes):
            lines = [line for line in self.output(name).splitlines() if " DEBUG " not in line]
            parts += [f"--- {name}", "\n".join(lines)[-8000:]]
        return "\n".join(parts)
