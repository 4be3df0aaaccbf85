"""A job on CPUs in which one node loses all large packets, so that all ranks hang and no error names that node."""

import sys
from collections.abc import Callable, Iterator

import pytest

from ..harness import SLOW_HANGS, Job
from ..network import Network

pytestmark = [pytest.mark.netns, pytest.mark.release]

NODES = ("n0", "n1", "n2", "n3")
TRAINER = """
import itertools, torch, torch.distributed as dist

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    for step in itertools.count():
        round.ping(step)
        dist.all_reduce(torch.ones(100_000))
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
pair_test.REDUCE_S = 10.0
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Starts a controller that tests the nodes after the second failure, and waits for imports on a busy machine."""


@pytest.fixture
def network() -> Iterator[Network]:
    try:
        network = Network("controller", *NODES)
    except RuntimeError as error:
        pytest.skip(f"no network namespaces can be made here: {error}")
    yield network
    network.remove()


def test_the_pair_test_finds_a_port_with_the_wrong_mtu(network: Network, launch: Callable[..., Job]) -> None:
    for node in NODES:
        network.use_jumbo_frames(node)
    prefixes = {name: network.prefix(name) for name in network.names}
    prefixes["controller"] += [sys.executable, "-P", "-c", EARLY_TEST]
    job = launch(
        TRAINER,
        nodes=NODES,
        nproc=1,
        prefixes=prefixes,
        node_env={node: {"GLOO_SOCKET_IFNAME": network.interface(node)} for node in NODES},
        host=network.address("controller"),
        active_world_size=3,
        min_world_size=3,
        **SLOW_HANGS,
    )
    job.wait_round(0, "trains")

    network.drop_jumbo_frames("n1")
    job.wait_log("pair_test", "4 nodes")
    sit_out = job.wait_log("sit_out", deadline_s=600)
    assigned = job.wait_round(sit_out["round"] + 1, "trains")
    assert [assigned[rank].slot for rank in sorted(assigned)] == ["n0/0", "n3/0", "n2/0"]
    job.signal_agent()
    job.wait_end()
    _, result = job.log("pair_test")
    assert result["suspects"] == ["n1"]
    assert "could not be tested" not in result["text"]
