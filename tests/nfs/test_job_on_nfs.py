"""One DDP job on real NFS with default mount options.

The run directory is on NFSv3, whose server keeps the locks of a dead client. The checkpoints are on NFSv4.2.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from .guests import KERNEL, WITHIN_S, nfs_cluster, wait_until

pytestmark = [pytest.mark.release, pytest.mark.netns, pytest.mark.timeout(3600)]

TRAINER = Path(__file__).with_name("trainer.py")
AGENT = Path(__file__).with_name("patient_agent.py")
RUN_DIR = "/mnt/v3/run"
KILL_AT, SAVED, POWER_OFF_AT, STOP_AT = 13, 20, 25, 37
LIMITS = (
    "soft-timeout",
    "forming-timeout",
    "startup-timeout",
    "controller-timeout",
    "preempt-time",
    "exit-timeout",
    "completion-timeout",
)
SETTINGS = (
    "--save=/mnt/v4/checkpoints --save-interval=20 --most-recent-k=2 --active-world-size=2 --min-world-size=2",
    "--rescue=on --network-interface=vec0 --heartbeat-interval=5 --recovery-timeout=60",
    *(f"--{limit}={WITHIN_S:g}" for limit in LIMITS),
)


class Attempt:
    """An attempt of the job, with one agent on each node and the controller on the first."""

    def __init__(self, server, nodes, *options):
        self._server = server
        self.nodes = list(nodes)
        job = f"--job=nfs --run-dir={RUN_DIR} --agents={len(nodes)} {' '.join(SETTINGS + options)}"
        self._start(nodes[0], "controller", f"perdure controller {job}")
        wait_until(lambda: not server.read("/mnt/disk/run/verdict.json"), "the last attempt is archived")
        for node in nodes:
            self._start(node, "agent", f"python {AGENT} run {job} -- python {TRAINER} {KILL_AT} {POWER_OFF_AT}")

    @staticmethod
    def _start(node, name, command):
        node.run(f"cd /run; rm -f {name}.code; ({command}; echo $? >{name}.code) &>{name}.out &")

    def log(self, event):
        lines = self._server.read("/mnt/disk/run/perdure.jsonl").split("\n")[:-1]
        return [record for record in map(json.loads, lines) if record["event"] == event]

    def resumed_steps(self):
        texts = " ".join(record["text"] for record in self.log("running") + self.log("recovered"))
        return {int(step) for step in re.findall(r"resumes from step (\d+)", texts)}

    def wait_at(self, step):
        """Wait until both ranks have finished `step` steps, and return their pids by node."""

        def arrived():
            assert not self.nodes[0].read("/run/agent.code"), "the job has ended"
            pids = {node: pid for node in self.nodes if (pid := node.read(f"/run/at-{step}"))}
            return pids if len(pids) == 2 else None

        return wait_until(arrived, f"both ranks reach step {step}")

    def proceed(self, step):
        for node in self.nodes:
            node.run(f"touch /run/go-{step}")

    def exit_codes(self):
        wait_until(lambda: all(node.read("/run/agent.code") for node in self.nodes), "all agents exit")
        return [int(node.read("/run/agent.code")) for node in self.nodes]


@pytest.fixture
def guests(tmp_path_factory):
    if not KERNEL.exists():
        pytest.skip("User-Mode Linux is missing: run tests/nfs/install.sh")
    with nfs_cluster(tmp_path_factory.mktemp("nfs")) as (server, first, *others):
        yield server, first, *others
        print(server.read("/mnt/disk/run/attempt-1/perdure.log"), server.read("/mnt/disk/run/perdure.log"))
        for node in others:
            print(node.read("/run/agent.out"))


def weights_in(output):
    (digest,) = set(re.findall(r"weights=([0-9a-f]{64})", output))
    return digest


def undisturbed_weights():
    torchrun = sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-port=29501"
    env = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    return weights_in(subprocess.check_output([*torchrun, TRAINER], env=env, text=True, timeout=WITHIN_S))


def test_a_job_keeps_its_bits_through_a_kill_a_power_loss_and_a_second_attempt(guests):
    server, n1, n2, n3 = guests
    first = Attempt(server, [n1, n2, n3], f"--exit-interval={STOP_AT}")

    node, pid = first.wait_at(KILL_AT).popitem()
    node.run(f"kill -KILL {pid}")
    first.proceed(KILL_AT)
    assert n1 in first.wait_at(POWER_OFF_AT), "the controller's node must have a rank"
    assert [record["step"] for record in first.log("rescue")] == [KILL_AT]

    wait_until(lambda: SAVED in [record["step"] for record in first.log("checkpoint")], "a periodic checkpoint")
    n1.power_off()
    first.nodes.remove(n1)
    wait_until(lambda: len(first.log("rescue") + first.log("no_rescue")) > 1, "a new controller misses n1")
    first.proceed(POWER_OFF_AT)
    assert first.exit_codes() == [0, 0]
    # A second rescue needs the backup that rank 0 may not have sent before its power failed.
    assert first.resumed_steps() in ({KILL_AT, POWER_OFF_AT}, {KILL_AT, SAVED})
    assert " on n1," in first.log("lease")[0]["text"], "the server has kept the dead node's lock"
    assert len(first.log("deputy")) == 1, "exactly one agent takes over"

    second = Attempt(server, [n3, n2])
    assert second.exit_codes() == [0, 0]
    assert second.resumed_steps() == {STOP_AT}
    assert weights_in(n2.read("/run/agent.out") + n3.read("/run/agent.out")) == undisturbed_weights()
    assert server.run("find /mnt/disk/checkpoints -name '.nfs*'") == ""
