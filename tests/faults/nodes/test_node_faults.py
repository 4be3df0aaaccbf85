"""Agents and whole nodes die, rejoin or share a name. The ranks on other nodes keep their processes."""

import os
import signal
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

from ..cluster import (
    freeze,
    lose_agent,
    lose_node,
    of_node,
    reserves,
    same_processes,
    second_agent,
    stamp,
    wait_gone,
    wait_new,
)
from ..harness import Assignments, Job
from ..processes import lives, processes_with

THREE: dict[str, Any] = {"nodes": ("n0", "n1", "n2"), "nproc": 2, "active_world_size": 4}
TWO: dict[str, Any] = {"nodes": ("n0", "n1"), "nproc": 2, "min_world_size": 2}


@pytest.mark.smoke
def test_a_lost_node_is_replaced_by_hot_spares(launch: Callable[..., Job]) -> None:
    job, node = launch(granularity="node", **THREE), "n0"
    before = job.wait_round(0)
    dead = of_node(before, node)
    assert len(dead) == 2
    assert 0 in dead
    lose_node(job, node)
    after = job.wait_round(1)
    assert job.survivors(before, after, dead=dead) == 2
    assert of_node(after, "n2") == dead
    assert job.finish() == 0
    job.assert_rounds(2)
    assert job.log("node_lost")[0]["text"].startswith(f"agent {node} is lost with 2 slots")


def test_a_lost_node_is_detected_by_its_connection_alone(launch: Callable[..., Job]) -> None:
    """The node is in another pid namespace, so the controller sees only a closed connection, which might reopen."""
    away = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if os.geteuid() != 0 or subprocess.run([*away, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no pid namespaces can be made here")
    job = launch(prefixes={"n1": away}, **TWO)
    before = job.wait_round(0)
    agent = job.agents.pop("n1")
    agent.kill()
    agent.wait(120)
    after = job.wait_round(1)
    left = {rank: each for rank, each in before.items() if each.slot.startswith("n0/")}
    assert job.survivors(left, after) == 2
    assert job.finish() == 0
    job.assert_rounds(2)
    assert "its connection closed and it did not reconnect" in job.log("node_lost")[0]["text"]


@pytest.mark.release
def test_without_hot_spares_the_world_shrinks(launch: Callable[..., Job]) -> None:
    job = launch(granularity="rank", **TWO)
    before = job.wait_round(0)
    lose_node(job, "n0")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead=of_node(before, "n0")) == 2
    assert sorted(after) == [0, 1]
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.parametrize(("node", "granularity"), [("n0", "node"), ("n1", "rank")])
@pytest.mark.release
def test_the_ranks_of_a_killed_agent_are_gone_at_once(launch: Callable[..., Job], node: str, granularity: str) -> None:
    job = launch(granularity=granularity, **TWO)
    before = job.wait_round(0)
    dead = of_node(before, node)
    left = lose_agent(job, node)
    assert len(left) == 2
    assert wait_gone(job, left, 10) < 8
    after = job.wait_round(1)
    assert job.survivors(before, after, dead=dead) == 2
    assert job.finish() == 0
    job.assert_rounds(2)


def test_a_rank_that_ignores_sigterm_dies_with_its_agent(launch: Callable[..., Job]) -> None:
    job = launch("signal.signal(signal.SIGTERM, signal.SIG_IGN)\nrun()\n", **TWO)
    before = job.wait_round(0)
    left = lose_agent(job, "n1")
    assert wait_gone(job, left, 10) < 8
    after = job.wait_round(1)
    assert job.survivors(before, after, dead=of_node(before, "n1")) == 2
    assert job.finish() == 0


@pytest.mark.release
def test_a_forked_rank_dies_with_its_agent(launch: Callable[..., Job]) -> None:
    """A rank from the fork server carries the same environment markers as any other."""
    job = launch(**TWO)
    before = job.wait_round(0)
    job.kill(before[3])
    middle = job.wait_round(1)
    assert middle[3].slot == before[3].slot
    left = lose_agent(job, "n1")
    assert middle[3].key in left
    assert wait_gone(job, left, 10) < 8
    after = job.wait_round(2)
    assert job.survivors(middle, after, dead=of_node(middle, "n1")) == 2
    assert job.finish() == 0


def test_the_job_ends_if_its_only_agent_is_killed(launch: Callable[..., Job]) -> None:
    """The controller that the agent started ends the job, because no node is left."""
    job = launch()
    job.wait_round(0)
    wait_gone(job, lose_agent(job, "n0"), 10)
    job.wait_for(lambda: not processes_with(job.mark), "the end of the controller")
    assert job.log("ended")[0]["text"].startswith("the job ended with code 91")


def test_the_job_ends_if_its_only_agent_is_killed_while_forming(launch: Callable[..., Job]) -> None:
    """The controller must not wait for `forming_timeout`, because no other agent can join."""
    job = launch("emit('started')\ntime.sleep(1000)\n", nproc=1, forming_timeout=3600, startup_timeout=3600)
    job.wait_event("started")
    job.wait_log("agent", "n0 joined")
    lose_agent(job, "n0")
    job.wait_for(lambda: not processes_with(job.mark), "the end of the controller and the rank")
    assert "the job's only agent is dead" in job.reason()


@pytest.mark.release
def test_a_restarted_agent_joins_with_hot_spares(launch: Callable[..., Job]) -> None:
    job = launch(**TWO)
    before = job.wait_round(0)
    lose_node(job, "n1")
    middle = job.wait_round(1)
    assert job.survivors(before, middle, dead=of_node(before, "n1")) == 2
    since = stamp(job)
    job.start_agent("n1")
    wait_new(job, since, "agent", "n1")
    job.wait_for(lambda: reserves(job) == {"n1/0", "n1/1"}, "the reserves of n1 to reach the barrier")
    same_processes(middle, job)
    job.kill(middle[0])
    after = job.wait_round(2)
    assert job.survivors(middle, after, dead={0}) == 1
    assert job.finish() == 0
    job.assert_rounds(3)


def test_an_immediately_restarted_agent_rejoins(launch: Callable[..., Job]) -> None:
    """The new agent starts before the death of the old one has been detected."""
    job = launch(**TWO)
    before = job.wait_round(0)
    since = stamp(job)
    lose_node(job, "n1")
    job.start_agent("n1")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead=of_node(before, "n1")) == 2
    wait_new(job, since, "agent", "n1")
    assert job.finish() == 0


@pytest.mark.release
def test_the_job_survives_an_agent_that_dies_repeatedly(launch: Callable[..., Job]) -> None:
    """The other node's ranks keep their processes through all restarts."""
    job = launch(**TWO, max_rank_faults=40)
    before = job.wait_round(0)
    for _ in range(4):
        lose_node(job, "n1")
        since = stamp(job)
        job.start_agent("n1", 1)
        wait_new(job, since, "agent", "n1")

    def newest() -> Assignments | None:
        index, assigned = max(job.rounds().items())
        return assigned if index and len(assigned) == next(iter(assigned.values())).world else None

    after = job.wait_for(newest, "a later round that all have entered")
    assert job.survivors(before, after, dead=of_node(before, "n1")) == 2
    assert job.finish() == 0


def test_a_frozen_agent_rejoins_with_its_ranks_as_hot_spares(launch: Callable[..., Job]) -> None:
    """Its ranks are healthy and keep training in the old round until the agent resumes and interrupts them."""
    job = launch(heartbeat_interval=0.5, heartbeat_timeout=6, **TWO)
    before = job.wait_round(0)
    freeze(job.agents["n1"].pid)
    middle = job.wait_round(1)
    assert sorted(middle) == [0, 1]
    job.agents["n1"].send_signal(signal.SIGCONT)
    job.wait_for(lambda: reserves(job) == {"n1/0", "n1/1"}, "the ranks of n1 to come back to the barrier")
    for rank, each in before.items():
        assert lives(each.key), f"rank {rank} was healthy and is dead"
    job.kill(middle[0])
    after = job.wait_round(2)
    assert job.survivors(middle, after, dead={0}) == 1
    assert job.finish() == 0
    job.assert_rounds(3)


def test_a_second_agent_with_the_same_name_is_refused(launch: Callable[..., Job]) -> None:
    job = launch(**TWO)
    before = job.wait_round(0)
    second = second_agent(job, "n1")
    assert second.wait(120) == 78
    said = job.output("n1")
    assert "refused by the controller: the name n1 is taken by process" in said
    assert "give each machine its own PERDURE_NODE" in said
    same_processes(before, job)
    assert job.finish() == 0
    job.assert_rounds(1)


@pytest.mark.release
def test_one_of_two_agents_that_start_with_the_same_name_is_refused(launch: Callable[..., Job]) -> None:
    """The later one is refused, and the job starts with the other."""
    job = launch(nodes=("n1", "n2"), nproc=1)
    second = second_agent(job, "n1")
    job.wait_for(lambda: None if second.poll() is None and job.agents["n1"].poll() is None else True, "a refusal")
    refused = second if second.poll() is not None else job.agents["n1"]
    assert refused.wait(120) == 78
    if refused is job.agents["n1"]:
        job.agents["n1"] = second
    assert len(job.wait_round(0)) == 2
    assert job.finish() == 0


MESHES = """
import warnings; warnings.simplefilter("ignore")
import torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

def compute(round):
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (round.world_size,))
    whole = torch.arange(12.0) * 2 + 1
    tensor = distribute_tensor(torch.arange(12.0), mesh, [Replicate()]) * 2 + 1
    part = tensor.redistribute(placements=[Shard(0)])
    own = torch.equal(part.to_local(), whole.chunk(round.world_size)[round.rank])
    emit("computed", round, right=own and torch.equal(part.full_tensor(), whole))

def fault(round, step):
    if round.index == 1 and round.rank == 0 and has_flag("fault"): raise ValueError("so that the new one gets a rank")

run(fault, enter=compute)
"""


def test_survivors_with_new_ranks_compute_correct_results(launch: Callable[..., Job]) -> None:
    """A node is lost and another joins. The world size is restored, but one survivor has a different rank."""
    job = launch(MESHES, nodes=("n0", "n1", "n2"), nproc=1, min_world_size=2)
    before = job.wait_round(0, "computed", 90.0)
    lose_node(job, "n0")
    between = job.wait_round(1, "computed")
    assert {rank: each.slot for rank, each in between.items()} == {0: "n2/0", 1: "n1/0"}
    job.start_agent("n3")
    job.wait_for(lambda: "n3/0" in reserves(job), "the process of the new node at the barrier", 90.0)
    job.set_flag("fault")
    after = job.wait_round(2, "computed")
    assert [after[rank].key for rank in (0, 1)] == [before[rank].key for rank in (2, 1)]
    reported = job.events("computed")
    assert len(reported) == 3 + 2 + 3
    assert all(each.more["right"] for each in reported), reported
    assert job.finish() == 0
