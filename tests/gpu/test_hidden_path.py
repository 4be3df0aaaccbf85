"""A job on whose bad path all ranks only hang, so that no error names a node."""

import sys

import pytest

from ..faults.harness import SLOW_HANGS
from ..faults.nodes.test_bad_path import EARLY_TEST
from .test_lasting_faults import address_of, await_training, stop

pytestmark = [pytest.mark.fault, pytest.mark.stub]

NODES = ("n0", "n1", "n2")
TRAINER = """
import itertools, torch, torch.distributed as dist

@perdure.resilient
def train(round):
    device = own_gpu()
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
        active_world_size=2,
        min_world_size=2,
        granularity="node",
        **SLOW_HANGS,
    )
    assert await_training(job) == (0, ["n0", "n1"])

    gpus.bad_path("n1", reports="none")
    job.wait_log("pair_test", "3 nodes")
    assert job.wait_log("sit_out", deadline_s=600)["node"] == "n1"
    assert await_training(job, after=0) == (2, ["n0", "n2"])
    stop(job)
    _, result = job.log("pair_test")
    assert result["suspects"] == ["n1"]
    assert "could not be tested" not in result["text"]
    assert job.log("suspect") == []
