"""Applies faults to a job of the README, one after another. After each, the job must train again by itself."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from ...integrations.megatron import slurm_jobs
from ..harness import (
    OVER,
    boot_node,
    configured,
    heal,
    kill_node,
    node_state,
    processes,
    silence_node,
    slurm,
    slurmctld_away,
    until,
)
from ..readme import GRACE_PARTITION, preempted
from .schedule import SLURMD_TIMEOUT_S

HERE = Path(__file__).parent
NODES = ["n0", "n1", "n2", "n3"]
WITHIN_S = 600
CLOCKS = "heartbeat_interval = 2\nheartbeat_timeout = 15\n"
"""Shortened like `SlurmdTimeout`, so that perdure notices a silent node before Slurm does, as with the defaults."""
PROOF_STEPS = 3
"""A job trains again once it has finished this many new steps."""
AFTER_GRACE_S = 5
"""How long a preempted job's storage stays frozen after the end of the grace time."""


def read_trace(folder):
    path = folder / "trace.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []  # complete lines only
    return [json.loads(line) for line in lines]


def put_script(folder, name, settings=""):
    """Make a script of this directory the train.py of `folder`."""
    folder.mkdir(exist_ok=True)
    shutil.copy(HERE / name, folder / "train.py")
    shutil.copy(HERE / "traced_steps.py", folder)
    (folder / "perdure.toml").write_text(CLOCKS + settings)


def bridge_job_in(folder):
    job = slurm_jobs.job_in(folder, "train_on_slurm.py")
    (folder / "train.py").rename(folder / "train_on_slurm.py")
    put_script(folder, "bridge_trainer.py")
    return job


def assert_same_bits(folder, plain_folder, steps):
    """Both ranks have run every step, and each run of a step has left the weights of the job without faults."""

    def bits(place):
        return {(line["step"], line["rank"], line["bits"]) for line in read_trace(place)}

    assert len(bits(plain_folder)) == 2 * steps
    assert sorted(bits(folder) ^ bits(plain_folder))[:4] == []


@contextmanager
def file_server(place):
    """Serve the directory `place` from a process that can be stopped, and yield that process."""
    files = place.parent.with_name("stored")
    for directory in (place, files):
        directory.mkdir()
    with subprocess.Popen(["bindfs", "-f", files, place]) as server:
        try:
            until(place.is_mount, "the mount")
            yield server
        finally:
            server.kill()
            subprocess.run(["umount", "-l", place], check=False)


def run_trial(job, submit, env, faults):
    """Submit the job with `submit(env)`, apply the faults, and let it complete. It must save to `checkpoints`."""
    env = env | {"SITE": f"--partition={GRACE_PARTITION}"}
    with configured(SlurmdTimeout=SLURMD_TIMEOUT_S), file_server(job.folder / "checkpoints") as server, submit(env):
        trial = Trial(job, server)
        try:
            trial.await_training()
            for fault in faults:
                trial.apply(fault)
            trial.complete()
        finally:
            heal(NODES)


class Trial:
    """A submitted job, and the faults that it has met."""

    def __init__(self, job, server):
        self._job = job
        self._server = server
        self._history = []
        self._attempts_without_batch_host = set()

    def apply(self, fault):
        self._history.append(f"{time.strftime('%X')} in attempt {self._attempt()}: {' '.join(map(str, fault))}")
        print(self._history[-1], flush=True)
        getattr(self, fault.kind)(fault)
        self.await_training()

    def await_training(self):
        goal = self._last_step() + PROOF_STEPS
        self._await(f"step {goal}", lambda: self._last_step() >= goal and self._is_current(self._trace()[-1]))

    def complete(self):
        job = self._job
        (job.folder / "hurry").touch()
        until(lambda: job.slurm_state()["JobState"] in OVER, self._describe, 3 * WITHIN_S)
        assert job.verdict()["code"] == 0, self._describe()
        if self._attempt() not in self._attempts_without_batch_host:
            assert job.wait_end() == ("COMPLETED", "0:0"), self._describe()

    # ---- the faults ---------------------------------------------------------------------------------------------

    def killed_rank(self, fault):
        pids = {line["rank"]: line["pid"] for line in self._trace()}
        pid = pids[fault.victim % len(pids)]
        if pid in processes(SLURM_JOB_ID=self._job.id):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def early_reboot(self, fault):
        node = self._take_node(fault)
        silence_node(node)
        time.sleep(fault.outage_s)
        boot_node(node)

    def late_reboot(self, fault):
        node = self._take_node(fault)
        silence_node(node)
        self._await(f"Slurm sets {node} DOWN", lambda: node_state(node).startswith("down"))
        time.sleep(fault.outage_s)
        boot_node(node)

    def restarted_pod(self, fault):
        node = self._take_node(fault)
        kill_node(node)
        time.sleep(fault.outage_s)
        boot_node(node, new_kernel=False)

    def preemption(self, fault):
        """No write reaches `save` during the grace time, and the epilog clears the local checkpoints."""
        attempt = self._attempt()
        with self._no_step_lost(), preempted(self._job):
            self._server.send_signal(signal.SIGSTOP)
            try:
                self._await("the end of the grace time", lambda: self._attempt() > attempt)
                time.sleep(AFTER_GRACE_S)
            finally:
                self._server.send_signal(signal.SIGCONT)

    def time_limit(self, fault):
        """A running job does not learn that its limit was lowered, so an operator first requeues it."""
        job = self._job
        usual = job.slurm_state()["TimeLimit"]
        slurm("scontrol", "requeuehold", job.id)
        self._await("the operator's requeue", lambda: job.slurm_state()["JobState"] == "PENDING")
        slurm("scontrol", "update", f"JobId={job.id}", "TimeLimit=3")
        slurm("scontrol", "release", job.id)
        attempt = self._attempt()
        with self._no_step_lost():
            self._await("the requeue before the limit", lambda: self._attempt() > attempt)
            self._await("a new limit", lambda: job.slurm_state()["JobState"] != "COMPLETING")
            slurm("scontrol", "update", f"JobId={job.id}", f"TimeLimit={usual}")

    def restarted_slurmctld(self, fault):
        with slurmctld_away():
            time.sleep(fault.outage_s)

    def requeue_without_slurmctld(self, fault):
        job = self._job
        stop = [str(Path(sys.executable).with_name("perdure")), "stop", "--requeue", "--run-dir", str(job.run_dir)]
        with self._no_step_lost(), slurmctld_away():
            slurm(*stop)
            until(job.verdict, "the verdict", WITHIN_S)
            time.sleep(10 + fault.outage_s)  # a command of Slurm itself tries for MessageTimeout

    # ---- their parts --------------------------------------------------------------------------------------------

    def _take_node(self, fault):
        """Return the node that `fault` selects among those of the job."""
        state = self._job.slurm_state()
        nodes = slurm("scontrol", "show", "hostnames", state["NodeList"]).split()
        node = nodes[fault.victim % len(nodes)]
        self._history[-1] += f" on {node} of {state['NodeList']}"
        if node == state["BatchHost"]:
            self._attempts_without_batch_host.add(int(state["Restarts"]))
        return node

    @contextmanager
    def _no_step_lost(self):
        """The block ends the attempt. The next may repeat only its last step, which is recorded before it ends."""
        attempt = self._attempt()
        yield
        steps = self._await("a new attempt", lambda: [each for each in self._trace() if each["attempt"] > attempt])
        last = max((each["step"] for each in self._trace() if each["attempt"] == attempt), default=0)
        assert steps[0]["step"] >= last, self._describe()

    def _await(self, what, condition):
        def holds():
            assert self._job.slurm_state()["JobState"] not in OVER, (
                f"the job has ended before {what}\n{self._describe()}"
            )
            return condition()

        return until(holds, lambda: f"{what}\n{self._describe()}", WITHIN_S)

    def _trace(self):
        return read_trace(self._job.folder)

    def _last_step(self):
        return max((line["step"] for line in self._trace()), default=0)

    def _attempt(self):
        return int(self._job.slurm_state()["Restarts"])

    def _is_current(self, line):
        return line["attempt"] == self._attempt()

    def _describe(self):
        return "\n".join([self._job.describe(), *self._history])
