"""A job on whose bad path all ranks only hang, so that no error names a node."""

import sys

import pytest

from ..faults.harness import SLOW_HANGS
from .test_lasting_faults import NODES, address_of, await_training, stop

pytestmark = [pytest.mark.fault, pytest.mark.stub]

TRAINER = """
import itertools, torch, torch.distributed as dist

@perdure.resilient
def train(round):
    device = torch.device("cuda", round.local_rank)
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    for step in itertools.count():
        round.ping(step)
        tensor = torch.ones(1, device=device)
        dist.all_reduce(tensor)
        tensor.item()
        if step == 5:
            emit("trains", round)
        if round.should_stop(step):
            return
        time.sleep(0.1)

train()
"""
EARLY_TEST = """
import runpy, sys
from perdure.controller.core.policies.nodes import pair_test

pair_test.AFTER_S = 0.0
pair_test.START_S = 300.0
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Starts a controller that tests the nodes after the second failure, and waits for imports on a busy machine."""


def test_the_pair_test_finds_the_node_and_a_spare_takes_over(launch_on_gpus, gpus):
    gpus.gpus = 1
    gpus.network = True
    for node in NODES:
        gpus.connect(node, address_of(node))
    job = launch_on_gpus(
        TRAINER,
        nproc=1,
        nodes=NODES,
        node_env={node: {"PET_LOCAL_ADDR": address_of(node)} for node in NODES},
        prefixes={"controller": [sys.executable, "-P", "-c", EARLY_TEST]},
        active_world_size=3,
        min_world_size=3,
        granularity="node",
        **SLOW_HANGS,
    )
    assert await_training(job) == (0, ["n0", "n1", "n2"])

    gpus.bad_path("n1", reports="none")
    job.wait_log("pair_test", "4 nodes")
    assert job.wait_log("sit_out", deadline_s=600)["node"] == "n1"
    assert await_training(job, after=0) == (2, ["n0", "n3", "n2"])
    stop(job)
    _, result = job.log("pair_test")
    assert result["suspects"] == ["n1"]
    assert "could not be tested" not in result["text"]
    assert job.log("suspect") == []
