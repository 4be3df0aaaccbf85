"""Jobs whose network stays broken after a restart. The trainer does nothing to cause or to see the faults."""

import sys
from collections import Counter

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.stub]

NODES = ("n0", "n1", "n2", "n3")
TRAINER = """
import torch, torch.distributed as dist

@perdure.resilient
def train(round):
    emit("entered", round)
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for count, step in enumerate(round.steps(100_000, model=model, optimizer=optimizer)):
        if count == 5:
            emit("trains", round)
        time.sleep(0.1)
        model(torch.ones(2, device=device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

train()
"""
SHORT_OUTAGES = """
import runpy, sys
from perdure.controller.core.policies.retries import infrastructure

infrastructure.OUTAGE_WINDOW_S = 100.0
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Starts a controller that delays each restart by seconds instead of minutes."""


def address_of(node):
    return f"127.0.0.{10 + NODES.index(node)}"


@pytest.fixture
def start(launch_on_gpus, gpus, tmp_path):
    """Return a function that starts a job on four nodes, of which those in `slow` have ports of a quarter the rate."""

    def start(ranks, slow=(), like_gb200=(), **settings):
        gpus.gpus = 1
        gpus.network = True
        for node in NODES:
            rate = "100 Gb/sec (1X NDR)" if node in slow else "400 Gb/sec (4X NDR)"
            gpus.connect(node, address_of(node), rate=rate, shares_switch=node not in like_gb200)
        settings |= {"active_world_size": ranks, "min_world_size": ranks, "granularity": "node"}
        node_env = {node: {"PET_LOCAL_ADDR": address_of(node)} for node in NODES}
        return launch_on_gpus(TRAINER, nproc=1, nodes=NODES, node_env=node_env, save=tmp_path / "save", **settings)

    return start


def await_training(job, after=-1):
    """Wait until a round later than `after` trains. Return its index, and the node of each rank."""
    (first, *_) = job.wait_for(lambda: [each for each in job.events("trains") if each.round > after], "new steps")
    assigned = job.wait_round(first.round, "trains")
    return first.round, [assigned[rank].slot.partition("/")[0] for rank in sorted(assigned)]


def stop(job):
    job.signal_agent()
    job.wait_end()


def test_ranks_avoid_a_slow_port_and_leave_a_dead_and_a_flapping_one(start, gpus):
    job = start(2, slow=["n1"], like_gb200=["n2"])
    assert await_training(job) == (0, ["n0", "n2"])
    (warning,) = job.log("node_health")
    assert "n1 has mlx5_0:1 at 100 Gb/s" in warning["text"]

    gpus.port_down("n2", reports="sender")
    assert await_training(job, after=0) == (1, ["n0", "n3"])
    assert "mlx5_0 port 1 went down" in job.wait_log("recovered")["text"]

    gpus.port_flaps("n0")
    assert await_training(job, after=1) == (2, ["n1", "n3"]), "a slow port is better than a dead one"
    stop(job)
    assert job.log("slot_empty") == job.log("suspect") == []


def test_a_job_leaves_a_bad_path_and_waits_for_the_fabric(start, gpus):
    """Only the healthy n0 reports the bad path, so the job depends on the peer in NCCL's text."""
    job = start(3, prefixes={"controller": [sys.executable, "-P", "-c", SHORT_OUTAGES]})
    assert await_training(job) == (0, ["n0", "n1", "n2"])

    gpus.bad_path("n1", reports="sender")
    index, nodes = await_training(job, after=0)
    assert sorted(nodes) == ["n0", "n2", "n3"]
    cause = job.wait_log("recovered")["text"]
    assert f"peer {address_of('n1')}<" in cause
    assert "hca mlx5_0" in cause

    gpus.fabric_down()
    job.wait_log("outage")
    reports = Counter(line["round"] for line in job.log("fault") if "Got completion" in line["text"])
    assert max(reports.values()) == 3, "the first report must not keep the other nodes from theirs"
    gpus.fabric_down(on=False)
    assert await_training(job, after=index)[1] == nodes
    stop(job)
    assert job.log("suspect") == job.log("struck") == []


@pytest.mark.release
def test_all_nodes_report_an_outage_in_the_words_of_libfabric(start, gpus):
    gpus.uses_libfabric()
    job = start(3, prefixes={"controller": [sys.executable, "-P", "-c", SHORT_OUTAGES]})
    _, nodes = await_training(job)
    gpus.fabric_down()
    job.wait_log("outage")
    reports = Counter(line["round"] for line in job.log("fault") if "NET/OFI" in line["text"])
    assert max(reports.values()) == 3
    failed_round = job.log("fault")[-1]["round"]
    gpus.fabric_down(on=False)
    assert await_training(job, after=failed_round)[1] == nodes
    stop(job)


@pytest.mark.release
def test_a_job_that_has_restarted_without_a_rail_takes_it_back(launch_on_gpus, gpus, tmp_path):
    """The job waits a minute for the ports to be steady."""
    nodes = NODES[:2]
    gpus.gpus = 2
    gpus.network = True
    for node in nodes:
        gpus.connect(node, address_of(node), shares_switch=False)
    job = launch_on_gpus(TRAINER, nproc=1, nodes=nodes, save=tmp_path / "save", restart_mode="process")
    await_training(job)

    for node in nodes:
        gpus.port_down(node, 1)
    index, _ = await_training(job, after=0)
    assert [gpus.calls("connect", node=node)[-1]["ports"] for node in nodes] == [1, 1]

    for node in nodes:
        gpus.port_down(node, 1, on=False)
    assert "mlx5_1:1" in job.wait_log("ports_back")["text"]
    await_training(job, after=index)
    assert [gpus.calls("connect", node=node)[-1]["ports"] for node in nodes] == [2, 2]
    stop(job)
