"""The nodes of one run, their network and storage, and the job on them. Only for use inside the sandbox."""

import json
import os
import shutil
import subprocess
import threading
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import msgspec

from perdure.controller.history.records import LIVE_SUFFIX

from ..faults.network import Network
from ..gpu.machines import PYTHON as CUDA_PYTHON
from ..stubcuda.machine import StubMachine
from ..warm import CHECKOUT, WITH_TORCH, PreloadingPopen, run_warm
from . import linux
from .history import End, History, Incident, Logged, LostWork, Note, Resumed, StatedRisk
from .node import TEMPLATES, Node, Process
from .sandbox import ROOT
from .schedule import STEP_S, TIMEOUT_S
from .storage import DurableDisk, FaultyBucket, RunDirectory, whole_checkpoints

HERE = Path(__file__).resolve().parent
ENDLESS = 1_000_000
"""The number of steps until the run asks the job to finish."""

SETTINGS = {
    "soft-timeout": TIMEOUT_S,
    "hard-timeout": TIMEOUT_S + 4,
    "heartbeat-interval": 2,
    "heartbeat-timeout": TIMEOUT_S + 2,
    "rank-section-timeouts": "setup=60",  # it covers a hang in a round's first step
    "barrier-timeout": 60,
    # The job must reach these limits before the test's deadline.
    "save-timeout": 120,
    "controller-timeout": 100,
    "takeover-timeout": TIMEOUT_S,
}
TOO_SLOW = "and reaching it again only"
"""How the log reports that a rescue would take longer than computing its steps again."""
TOO_COSTLY = ("is worth a wait of", "takes longer than computing")
"""The same for a write that has begun."""
RESCUES_END = "to record in each step"
"""How it reports that `rescue = auto` gives up."""
INCIDENTS = {"fault", "node_lost", "agent_lost", "deputy", "controller_back", "save_failed", "unwritable_node"}
"""The events that `History.incidents` keeps."""


class CpuPopen(PreloadingPopen):
    """Forks all programs of a run from one template."""

    imports = (*WITH_TORCH, str(CHECKOUT), TEMPLATES)


class GpuPopen(CpuPopen):
    python = str(CUDA_PYTHON)


class Cluster:
    """Builds the cluster of `history.setup`. The traces and the output of the agents go to `folder`.

    This process stands for a login node: it is on the same network, and shares the run directory.
    """

    gpu_popen = GpuPopen
    site = None
    """Only a Bridge seed has one."""

    def __init__(self, history: History, folder: Path) -> None:
        self.history = history
        self.setup = history.setup
        self.folder = folder
        self.steps = ENDLESS
        self.may_restart = True
        """False gives the next attempt a budget of one round."""
        self._trace = _Lines(folder / "trace")
        self._prepare_root()
        self.network = Network(*self.setup.nodes)
        self._name_hosts()
        namespaces = {name: f"/run/netns/{self.network.space(name)}" for name in self.setup.nodes}
        self._make_storage(namespaces.values())
        self.env = os.environ | self.durable.env | {"PYTHONPATH": str(CHECKOUT)}
        self.popen = CpuPopen
        if self.setup.has_gpus:
            self.gpus = self._make_gpus()
            self.env |= self.gpus.environment(CHECKOUT)
            self.popen = self.gpu_popen
        self._perdure = Path(self.popen.python).with_name("perdure")
        self.nodes = [self._make_node(name, namespace) for name, namespace in namespaces.items()]

    def _prepare_root(self) -> None:
        assert os.getppid() == 1, "a cluster must be built in a sandbox"
        for place in (ROOT.parent, "/dev/shm"):
            linux.mount("sandbox", place, kind="tmpfs", options="mode=755")
        for name in ("home", "local", "orders", "tmp"):
            (ROOT / name).mkdir(parents=True)
        os.chdir(ROOT)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    def _name_hosts(self) -> None:
        addresses = [f"{self.network.address(name)} {name}\n" for name in self.setup.nodes]
        (ROOT / "hosts").write_text("".join([f"127.0.0.1 localhost {os.uname().nodename}\n", *addresses]))
        linux.mount(ROOT / "hosts", "/etc/hosts", flags=linux.BIND)
        with suppress(FileNotFoundError):  # it may be a link into /run
            linux.mount(os.devnull, "/etc/resolv.conf", flags=linux.BIND)

    def _make_storage(self, namespaces) -> None:
        self.run_dir = RunDirectory(ROOT)
        if self.setup.has_bucket:
            self.durable = FaultyBucket(ROOT / "bucket", namespaces)
        else:
            self.durable = DurableDisk(ROOT / "durable")

    def _make_gpus(self) -> StubMachine:
        return StubMachine(ROOT / "gpus", network=True)

    def _env_of(self, node: str) -> dict[str, str]:
        return self.env

    def _make_node(self, name: str, namespace: str) -> Node:
        return Node(
            name,
            folder=ROOT / name,
            network=namespace,
            local=ROOT / "local",
            popen=self.popen,
            env=self._env_of(name),
            output=self.folder / f"{name}.output",
            exits=self.history.exits,
            site=self.site,
        )

    # ---- running programs -----------------------------------------------------------------------------------------

    def start_agent(self, node: Node) -> None:
        options = {
            "job": "nemesis",
            "run-dir": self.run_dir.path,
            "nnodes": len(self.nodes),
            "node-rank": self.nodes.index(node),
            "nproc": self.setup.ranks_per_node,
            **self._settings(),
        }
        flags = [f"--{name}={value}" for name, value in options.items()]
        node.start_agent([self._perdure, "run", *flags, *self._program()])

    def _program(self) -> list:
        return self._trainer(self.steps, STEP_S, self._trace.path)

    def _settings(self) -> dict:
        options = {"save": self.durable.location("save"), "save-interval": self.setup.save_interval, "most-recent-k": 3}
        if not self.setup.has_defaults:
            options |= self._further_settings()
        return options

    def _further_settings(self) -> dict:
        setup = self.setup
        options = SETTINGS | {"active-world-size": setup.world_size, "granularity": setup.granularity}
        if setup.spare_nodes:  # a job without spares is meant to end when a node stays away
            options["replacement-timeout"] = 600
        if not self.may_restart:
            options["max-iterations"] = 1
        if setup.local_interval is not None:
            options["non-persistent-local-ckpt-dir"] = ROOT / "local"
            options["non-persistent-save-interval"] = setup.local_interval
            options["replication"] = setup.replication
        if setup.standby_interval is not None:
            options["standby-interval"] = setup.standby_interval
        return options

    def replace_all_nodes(self) -> None:
        """Record what an ended job has left on its nodes, and give its next attempt empty ones."""
        survivors = [node for node in self.nodes if node.is_on]
        on_nodes = whole_checkpoints([node.disk for node in survivors], self.setup.world_size)
        self.history.ends.append(End(time.time(), on_nodes))
        for node in survivors:
            node.power_off()
        for node in self.nodes:
            node.boot()

    def _trainer(self, steps: int, step_s: float, trace: Path) -> list:
        device = "cpu"
        if self.setup.has_gpus:
            device = "cuda"
        return ["--", self.popen.python, HERE / self.setup.script, self.setup.model, device, steps, step_s, trace]

    def start_command(self, *words) -> subprocess.Popen:
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return self.popen([self._perdure, *words, self.run_dir.path], env=self.env, text=True, **streams)

    def run_reference(self, steps: int) -> list[Note]:
        """Train without pauses, faults or checkpoints, and return the notes that have bits."""
        trace = _Lines(self.folder / "reference")
        options = [f"--nproc={self.setup.world_size}", f"--run-dir={ROOT / 'reference'}", "--no-respawn"]
        self._run([self._perdure, "run", *options, *self._trainer(steps, 0, trace.path)])
        return [note for note in map(_decode_note, trace.read_new()) if note.bits]

    def read_checkpoints(self, steps: set[int]) -> dict[int, str]:
        """Return the `History.stored_bits` of those steps that have a checkpoint."""
        shards = 1
        if self.setup.model == "fsdp":
            shards = self.setup.world_size
        found = [f"{step}={location}" for step in steps if (location := self.durable.find_checkpoint(step))]
        printed = self._run([self.popen.python, HERE / "reader.py", shards, *found])
        return msgspec.json.decode(printed, type=dict[int, str])

    def _run(self, command) -> str:
        login = {"PERDURE_NODE": "login", "COLUMNS": "10000"}  # the oracles read unwrapped lines
        done = run_warm(command, popen=self.popen, env=self.env | login)
        assert done.returncode == 0, done.stderr
        return done.stdout

    # ---- observing the job ----------------------------------------------------------------------------------------

    def read_trace(self) -> list[Note]:
        """Add the trainer's new notes to the history, and return all."""
        with self._trace.lock:
            self.history.notes += map(_decode_note, self._trace.read_new())
        return self.history.notes

    def read_log(self) -> None:
        """Add the log's lines about checkpoints and resumes to the history. A lost line only weakens the oracle."""
        for path in self.run_dir.files.glob("**/perdure.jsonl"):
            with suppress(FileNotFoundError):  # a new attempt has just archived the file
                for line in path.read_bytes().splitlines():
                    self._record(line)
        for lines in (self.history.commits, self.history.local_saves):
            lines.sort(key=lambda logged: logged.at)

    def has_logged(self, events: set[str], since: float) -> bool:
        for line in reversed((self.run_dir.files / "perdure.jsonl").read_bytes().splitlines()):
            with suppress(ValueError):  # it is being written, or a full disk has torn it
                entry = json.loads(line)
                if entry["event"] in events:
                    return datetime.fromisoformat(entry["time"]).timestamp() >= since
        return False

    def _record(self, line: bytes) -> None:
        try:
            entry = json.loads(line)
        except ValueError:  # it is being written, or a full disk has torn it
            return
        logged = Logged(datetime.fromisoformat(entry["time"]).timestamp(), entry.get("step", 0))
        if any(words in entry["text"] for words in TOO_COSTLY):
            self.history.costly_writes.append(logged)
        if RESCUES_END in entry["text"]:
            self.history.costly_rescues.append(logged)
        if entry["event"] in INCIDENTS:
            self.history.incidents.append(Incident(logged.at, entry["event"], entry["text"], entry.get("node") or ""))
        if entry["event"] == "checkpoint":
            self.history.commits.append(logged)
        elif entry["event"] == "local_save":
            self.history.local_saves.append(logged)
        elif entry["event"] == "resume_check":
            self.history.resumes.append(Resumed(logged.at, entry["result"], entry["text"], entry["resumed_step"]))
        elif entry["event"] == "standby":
            self.history.standbys.append(logged)
        elif entry["event"] == "final_copy" and entry["text"].startswith("copying"):
            self.history.final_copies.append(logged)
        elif entry["event"] == "moved":
            self.history.moves.append(Logged(logged.at, logged.step or 0))
        elif entry["event"] == "lost_work":
            self.history.lost_work.append(LostWork(logged.at, entry["reason"], entry["text"], entry["resume_step"]))
        elif entry["event"] == "write_wait" or TOO_SLOW in entry["text"]:
            self.history.slow_writes.append(logged)

    def _live_status(self) -> dict:
        """Return the status that a controller has published last, or an empty one."""
        statuses = [{"at": 0.0}]
        for path in self.run_dir.files.glob(f"history/*{LIVE_SUFFIX}"):
            with suppress(FileNotFoundError):
                statuses.append(json.loads(path.read_bytes()))
        return max(statuses, key=lambda status: status["at"])

    def note_stated_risk(self) -> None:
        """Record the figures of the live status, with the step to which they refer."""
        status = self._live_status()
        risk, progress = status.get("at_risk"), status.get("progress")
        if risk is None or progress is None:
            return
        # A rescue needs more than a copy, so `floors.py` checks it.
        faults = (risk["process"], risk["node"])
        figures = [None if fault["resumes_from"] == "rescue" else fault["steps"] for fault in faults]
        self.history.stated_risks.append(StatedRisk(time.time(), progress["step"], *figures))

    def keep_evidence(self, folder: Path) -> None:
        """Save what would vanish with the sandbox."""
        processes = [f"{process.node} {process.pid} {process.command[:300]}" for process in self.processes("")]
        (folder / "processes").write_text("\n".join(processes))
        with suppress(shutil.Error):  # the job may still be changing its files
            shutil.copytree(self.run_dir.files, folder / "run", ignore=shutil.ignore_patterns("keys.json"))

    def is_whole(self, since: float, *, needs_step: bool = True) -> bool:
        """Whether a controller has reported after `since` that a round runs, and that all agents are connected."""
        status = self._live_status()
        if status["at"] < since or status["phase"] != "running" or status["stopping"]:
            return False
        if status["waiting_for"] and (needs_step or "first step" not in status["waiting_for"]):
            return False
        return status["agents"] == len(self.nodes) and not status["disconnected_agents"]

    def processes(self, words: str) -> list[Process]:
        """Return the job's processes whose command line contains `words`."""
        return [process for node in self.nodes for process in node.processes() if words in process.command]

    def controllers(self) -> list[Process]:
        """Return the controller, and any that stands by."""
        return self.processes(" controller ")


def _decode_note(line: bytes) -> Note:
    return msgspec.json.decode(line, type=Note)


class _Lines:
    """A file that grows."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lock = threading.Lock()
        self._offset = 0
        path.write_bytes(b"")

    def read_new(self) -> list[bytes]:
        with open(self.path, "rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        return complete.splitlines()
