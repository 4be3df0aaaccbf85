"""Network partitions between the controller and the agents, in private namespaces. Healthy ranks must survive."""

import os
import time
from collections.abc import Callable, Iterator

import pytest

from ..cluster import kill_controller, of_node, reserves, same_processes, stamp, wait_new, wait_phase
from ..harness import Job
from ..network import Network
from ..processes import lives

pytestmark = pytest.mark.netns


@pytest.fixture
def network() -> Iterator[Network]:
    made: list[Network] = []
    try:
        network = Network("controller", "n0", "n1")
        made.append(network)
    except RuntimeError as error:
        pytest.skip(f"no network namespaces can be made here: {error}")
    yield network
    network.remove()


@pytest.fixture
def spread(network: Network, launch: Callable[..., Job]) -> Callable[..., Job]:
    """Return a function that launches a job with its controller and two agents in three namespaces."""

    def start(source: str = "run()", **options: object) -> Job:
        return launch(
            source,
            nodes=("n0", "n1"),
            nproc=2,
            prefixes={name: network.prefix(name) for name in network.names},
            host=network.address("controller"),
            **options,
        )

    return start


def lost(job: Job) -> list[str]:
    return [x["text"] for x in job.log() if x["event"] in ("agent_lost", "node_lost")]


@pytest.mark.release
def test_a_ten_second_partition_changes_nothing(spread: Callable[..., Job], network: Network) -> None:
    job = spread(heartbeat_timeout=20)
    before = job.wait_round(0)
    wait_phase(job, "running")
    network.cut("n1")
    time.sleep(10)
    network.reconnect("n1")
    same_processes(before, job)
    job.kill(before[3])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={3}) == 3
    assert job.finish() == 0
    job.assert_rounds(2)
    assert lost(job) == []


@pytest.mark.smoke
def test_a_fault_during_a_partition_is_handled_afterwards(spread: Callable[..., Job], network: Network) -> None:
    job = spread(heartbeat_timeout=20)
    before = job.wait_round(0)
    wait_phase(job, "running")
    network.cut("n0")
    job.kill(before[0])
    network.reconnect("n0")
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={0}) == 3
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.release
def test_a_node_partitioned_for_too_long_is_excluded_and_rejoins_as_hot_spare(
    spread: Callable[..., Job], network: Network
) -> None:
    """The node's ranks are healthy, so they keep their processes while the job continues without them."""
    job = spread(heartbeat_timeout=3, heartbeat_interval=0.5, min_world_size=2)
    before = job.wait_round(0)
    wait_phase(job, "running")
    away = of_node(before, "n1")
    network.cut("n1")
    middle = job.wait_round(1)
    assert sorted(middle) == [0, 1]
    since = stamp(job)
    network.reconnect("n1")
    wait_new(job, since, "agent", "n1")
    job.wait_for(lambda: len(reserves(job)) == 2, "the ranks of n1 to come back to the barrier")
    for rank, each in before.items():
        assert lives(each.key), f"rank {rank} was healthy and is dead"
    job.kill(middle[1])
    after = job.wait_round(2)
    assert {each.key for each in after.values()} & {before[rank].key for rank in away}
    assert job.survivors(middle, after, dead={1}) == 1
    assert job.finish() == 0


def test_a_controller_that_restarts_while_its_link_is_down_keeps_its_address(launch, network) -> None:
    prefixes = {name: network.prefix(name) for name in network.names}
    job = launch(nodes=("n0", "n1"), nproc=1, prefixes=prefixes, host="*", heartbeat_timeout=60, controller_timeout=120)
    before = job.wait_round(0)
    wait_phase(job, "running")
    network.cut("controller")
    kill_controller(job)
    job.start_controller()
    job.wait_log("controller_back")
    assert f"tcp://{network.address('controller')}:" in job.log("listening")[-1]["text"]
    network.reconnect("controller")
    job.wait_for(lambda: len([line for line in job.log("agent") if "is back" in line["text"]]) >= 2, "both agents")
    same_processes(before, job)
    assert job.finish() == 0


@pytest.mark.release
def test_an_isolated_controller_declares_no_node_lost(spread: Callable[..., Job], network: Network) -> None:
    """All agents are silent for longer than heartbeat_timeout, which means that the controller is cut off."""
    job = spread(heartbeat_timeout=3, heartbeat_interval=0.5)
    before = job.wait_round(0)
    wait_phase(job, "running")
    network.cut("controller")
    job.wait_for(lambda: job.log("isolated") or lost(job), "the controller to notice")
    assert lost(job) == []
    network.reconnect("controller")
    job.wait_for(lambda: len([x for x in job.log("agent") if "is back" in x["text"]]) >= 2, "both agents to be back")
    same_processes(before, job)
    job.kill(before[1])
    after = job.wait_round(1)
    assert job.survivors(before, after, dead={1}) == 3
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.release
def test_partitioned_agents_end_their_ranks_in_time(spread: Callable[..., Job], network: Network) -> None:
    """The agents either time out or find the controller's exit status in the run directory, which is still reachable.
    Both happen at about the same time.
    """
    job = spread(heartbeat_timeout=3, heartbeat_interval=0.5, controller_timeout=5, replacement_timeout=0)
    job.wait_round(0)
    wait_phase(job, "running")
    network.cut("controller")
    for node in job.nodes:
        code = job.agents[node].wait(120)
        said = {94: "no controller for 5 s (controller_timeout)", 91: "0 healthy ranks are left"}
        assert code in said
        assert said[code] in job.output(node)
    assert job.controller is not None
    assert job.controller.wait(120) == 91
    job.controller = None
    network.reconnect("controller")
    assert os.path.exists(job.run_dir / "verdict.json")
