"""Runs a script of this directory as a job with faults, and beside it without perdure.

Every process starts as it does for a user: by exec or from perdure's fork server, with perdure's own constants.
"""

import json
import os
import signal
import subprocess
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...faults.harness import KNOBS, command_line
from ..machines import KITS, CudaPopen
from ..scripts import node_environments

HERE = Path(__file__).resolve().parent
DEADLINE_S = 400
RANKS = 2
ALL_FAULTS = {5: "exception 1", 10: "kill 0", 15: "assert 1", 20: "memory 0", 25: "kernel 1", 30: "preemption 0"}
FEW_FAULTS = {10: "exception 1", 20: "kill 0"}
EVIDENCE = {
    "exception": "ValueError: injected",
    "kill": "SIGKILL",
    "assert": "device-side assert",
    "memory": "out of memory",
    "kernel": "no progress",
}
"""What the log must give as the root cause of each fault."""
SMALLEST = {"layers": 2, "width": 64, "sequence": 8, "batch": 1}
"""The size of the models on the stub."""
TIMEOUTS = {"soft_timeout": 20, "hard_timeout": 25}
SAVES = {"save": "checkpoints", "save_interval": 12, "most_recent_k": 2}


class Training:
    """One training: its jobs, which share their checkpoints, and the run without perdure.

    Args:
        nodes: The number of nodes, each with one process. By default, one node has both ranks.
        **options: The fields of `job_kit.Options`.
    """

    def __init__(self, launch, gpus, folder, processes, script, *, nodes=None, **options):
        self.home = folder / "home"
        self.plain_home = folder / "plain"
        self.jobs = []
        self._launch = launch
        self._processes: ExitStack = processes
        self._script = script
        self._options = (SMALLEST if gpus.is_simulated else {}) | options
        self._node_env = node_environments(gpus, nodes) if nodes else {}
        self._env = gpus.environment(*KITS, HERE / "site-packages")
        self._env |= {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        self._env["TORCHINDUCTOR_COMPILE_THREADS"] = "2"  # by default, each rank starts a process for each core
        if options.get("workers"):  # a killed process leaves the directory of its loader's sockets
            self._env["TMPDIR"] = processes.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        self._plain_ranks = []

    def _command(self, script, options):
        return [CudaPopen.python, str(HERE / script), json.dumps(self._options | options)]

    def _environment(self, home):
        home.mkdir(exist_ok=True)
        caches = {"TORCHINDUCTOR_CACHE_DIR": str(home / "inductor"), "TRITON_CACHE_DIR": str(home / "triton")}
        return self._env | caches | {"JOB_HOME": str(home)}

    def start_plain(self, script=None, *, ranks=RANKS, **options):
        """Start the ranks without perdure and without faults, with the variables that torchrun would give them."""
        port = self._processes.enter_context(closing(HeldPort())).number
        env = os.environ | self._environment(self.plain_home)
        env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "TORCHELASTIC_RUN_ID": "plain"}
        env["WORLD_SIZE"] = str(ranks)
        output = self._processes.enter_context(open(self.plain_home / "plain.output", "w"))  # noqa: SIM115
        for rank in range(ranks):
            place = {"LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(ranks), "GROUP_RANK": "0"}
            if self._node_env:
                place = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": str(rank)}
                place |= self._node_env[f"n{rank}"]
            command = self._command(script or self._script, options)
            process = subprocess.Popen(command, env=env | place | {"RANK": str(rank)}, stdout=output, stderr=output)
            self._processes.enter_context(process)
            self._processes.callback(process.kill)
            self._plain_ranks.append(process)

    def plain_digests(self):
        for process in self._plain_ranks:
            assert process.wait(DEADLINE_S) == 0, (self.plain_home / "plain.output").read_text()[-8000:]
        return _digests(self.plain_home)

    def digests(self):
        return _digests(self.home)

    def events(self, kind):
        return _events(self.home, kind)

    def survive(self, faults, **settings):
        """Train to the end through `faults`, and check each root cause. A preemption is followed by a second job."""
        job = self._start_job(faults, settings)
        for step, fault in faults.items():
            if fault.startswith("preemption"):
                self._preempt(job, step)
                job = self._start_job(faults, settings)
        assert job.wait_end(DEADLINE_S) == 0, job.output()[-9000:]
        assert [event["step"] for event in self.events("fault")] == list(faults)
        self._check_causes([fault.split() for fault in faults.values() if not fault.startswith("preemption")])

    def _start_job(self, faults, settings):
        settings = dict.fromkeys(KNOBS) | TIMEOUTS | settings
        if "save" in settings:
            settings["save"] = self.home / settings["save"]
        nodes = list(self._node_env) or ["n0"]
        nproc = 1 if self._node_env else RANKS

        def launcher(index):
            place = [f"--nproc={nproc}", f"--nnodes={len(nodes)}", f"--node-rank={index}", "--run-dir=run"]
            return [*place, *command_line(settings), "--"]

        job = self._launch(
            "",
            command=self._command(self._script, {"faults": faults}),
            env=self._environment(self.home),
            nodes=nodes,
            node_env=self._node_env,
            launcher=launcher,
            popen=CudaPopen,
            cold=True,
        )
        self.jobs.append(job)
        return job

    def _preempt(self, job, step):
        job.wait_for((self.home / f"fault-{step}").exists, f"step {step}", DEADLINE_S)
        job.signal_all(signal.SIGTERM)
        job.wait_log("stopping")
        (self.home / "preempted").touch()
        assert job.wait_end(DEADLINE_S) == 143, job.output()[-9000:]

    def _check_causes(self, faults):
        log = "\n".join(line["text"] for line in self.log())
        recoveries = self.log("recovered")
        assert [line["rank"] for line in recoveries] == [int(rank) for _, rank in faults], log
        for (kind, _), line in zip(faults, recoveries, strict=True):
            assert EVIDENCE[kind] in line["text"], log

    def log(self, event=None):
        return [line for job in self.jobs for line in job.log(event)]

    def repeated_steps(self):
        """Return, by the kind of each fault, how many finished steps have run again."""
        repeated = {}
        for fault in self.events("fault"):
            later = [event for event in self.events("begins") if event["t"] > fault["t"]]
            first_step = min(event["step"] for event in later if event["rank"] == fault["rank"])
            repeated[fault["fault"]] = max(fault["step"] - first_step, 0)
        return repeated

    def verdicts(self):
        """Return the results of the checks of the resumes."""
        return [line["result"] for line in self.log("resume_check")]

    def processes(self):
        """Return the number of processes that have trained."""
        return len({event["pid"] for event in self.events("begins")})


def _events(home, kind):
    events = map(json.loads, (home / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["kind"] == kind]


def _digests(home):
    return {event["rank"]: event["digest"] for event in _events(home, "finished")}
