"""The event loops of the agents and the controller keep running while the file system with the job's files stalls."""

import os
import signal
import tempfile
from pathlib import Path

import pytest

from ...warm import run_warm
from ..cluster import pids, stamp, wait_new
from ..harness import KITS, PERDURE
from ..processes import command_of, lives, processes_with

NODES = ("n0", "n1")
TICKS = 30
"""A loop counts as running after this many further ticks, in which it has acted on what the test has done."""


class Loops:
    """Reads what `loop_watch/sitecustomize.py` records. That is outside the shared mount."""

    def __init__(self, directory):
        self._directory = directory
        self.env = {"LOOP_WATCH": str(directory), "PYTHONPATH": f"{KITS / 'loop_watch'}:{KITS}"}

    def lines(self):
        return {int(file.name): file.read_text().splitlines() for file in self._directory.iterdir()}

    def await_ticks(self, job, count=TICKS):
        goals = {process.pid: self.lines()[process.pid].count("tick") + count for process in job.processes()}

        def have_ticked():
            lines = self.lines()
            return all(lines[pid].count("tick") >= goal for pid, goal in goals.items())

        job.wait_for(have_ticked, "further ticks of all event loops", 60)

    def has_ended(self, pid):
        return "ended" in self.lines()[pid]

    def blocking_calls(self):
        return sorted({line for lines in self.lines().values() for line in lines if line.startswith("blocking")})


@pytest.fixture
def loops():
    with tempfile.TemporaryDirectory() as directory:
        yield Loops(Path(directory))


def kill_helpers(job):
    """Kill the processes that an agent starts again by itself."""
    servers = [pid for pid, _ in processes_with(job.mark) if "fork_child" in command_of(pid)]
    for pid in (*pids(job, "daemon"), *servers):
        os.kill(pid, signal.SIGKILL)


def assert_no_node_or_controller_was_lost(job):
    assert job.log("node_lost") == []
    assert job.endpoint()["incarnation"] == 1


@pytest.mark.parametrize("stalled", [(), pytest.param(("n1",), marks=pytest.mark.release)], ids=["all", "one"])
def test_no_loop_blocks_in_a_training_an_abort_or_a_restart(shared_mount, loops, launch, stalled):
    prefixes = shared_mount.prefixes("controller", *NODES, apart=stalled)
    job = launch(nodes=NODES, nproc=1, prefixes=prefixes, env=loops.env, save="checkpoints", takeover_timeout=10)
    before = job.wait_round(0)
    job.wait_running()
    with shared_mount.stalled(*stalled):
        loops.await_ticks(job, 10)
        for rank in before.values():
            os.kill(rank.pid, signal.SIGKILL)
        kill_helpers(job)
        loops.await_ticks(job)
    job.wait_round(1)
    assert job.finish() == 0
    assert_no_node_or_controller_was_lost(job)
    assert loops.blocking_calls() == []


def test_a_stop_ends_the_agents_during_a_stall(shared_mount, loops, launch):
    """The stop meets a start that is blocked. A process's exit itself still waits for its open files."""
    job = launch(nodes=NODES, nproc=1, prefixes=shared_mount.prefixes("controller", *NODES), env=loops.env)
    before = job.wait_round(0)
    job.wait_running()
    with shared_mount.stalled():
        for rank in before.values():
            os.kill(rank.pid, signal.SIGKILL)
        loops.await_ticks(job, 70)  # the controller first waits for its journal
        job.agents["n0"].send_signal(signal.SIGTERM)
        job.wait_for(lambda: all(loops.has_ended(each.pid) for each in job.processes()), "the end of all loops")
    assert job.wait_end() == 143
    job.assert_rounds(1)
    assert loops.blocking_calls() == []


@pytest.mark.release
def test_a_stall_that_outlasts_the_wait_costs_a_restart_but_no_node(shared_mount, loops, launch):
    """The stall also outlasts every timeout. The spare shows whether a node was left."""
    nodes = (*NODES, "n2")
    timeouts = {"soft_timeout": 6, "hard_timeout": 8, "heartbeat_timeout": 10, "barrier_timeout": 20}
    job = launch(
        nodes=nodes,
        nproc=1,
        prefixes=shared_mount.prefixes("controller", *nodes),
        env=loops.env | {"LOOP_WATCH_STALL_LIMIT_S": "60"},
        save="checkpoints",
        granularity="node",
        active_world_size=2,
        takeover_timeout=10,
        **timeouts,
    )
    before = job.wait_round(0)
    job.wait_running()
    with shared_mount.stalled():
        job.wait_for(lambda: not any(lives(rank.key) for rank in before.values()), "the end of the wait")
        loops.await_ticks(job, 250)
    job.wait_round(1)
    assert job.finish() == 0
    job.assert_rounds(2)
    assert_no_node_or_controller_was_lost(job)
    assert job.log("suspect") == job.log("node_health") == []
    assert "file system" in job.log("recovered")[0]["text"]
    assert loops.blocking_calls() == []


SAVING = """
import time

import perdure
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step, _ in perdure.steps(100_000, model=model, optimizer=optimizer):
    time.sleep(0.05)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.release
def test_no_loop_blocks_in_a_save_or_for_an_operator(shared_mount, loops, launch):
    prefixes = shared_mount.prefixes("controller", *NODES)
    saves = {"save": "checkpoints", "save_interval": 5, "most_recent_k": 2}
    job = launch(SAVING, head="", nodes=NODES, nproc=1, prefixes=prefixes, env=loops.env, **saves)
    job.wait_log("checkpoint")
    with shared_mount.stalled():
        loops.await_ticks(job, 100)
    wait_new(job, stamp(job), "checkpoint")
    for command in ("status", "stacks"):
        assert run_warm([PERDURE, command, job.run_dir], torch=False).stdout
    job.agents["n0"].send_signal(signal.SIGTERM)
    assert job.wait_end() == 143
    assert_no_node_or_controller_was_lost(job)
    assert job.log("fault") == []
    assert loops.blocking_calls() == []
