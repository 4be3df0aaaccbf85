"""A switch reboots: two of four nodes lose their network for longer than every timeout, in private namespaces."""

import pytest

from ..network import Network

pytestmark = [pytest.mark.fault, pytest.mark.netns]

NODES = ("n0", "n1", "n2", "n3")

# The ranks meet through files, which stand in for a fabric that keeps working. Only perdure needs the network.
TRAINER = """
import pathlib, torch
from perdure.checkpoint_io.saving import interval

interval.EXTRAPOLATION = 0.001  # `auto` expects so many faults that it saves as often as the writes allow

def meet(round, step):
    pathlib.Path(f"met-{round.index}-{step}-{round.rank}").touch()
    while not all(os.path.exists(f"met-{round.index}-{step}-{rank}") for rank in range(round.world_size)):
        time.sleep(0.02)

def await_cut(round):
    if round.index == 0:
        emit("trains", round)
        wait_flag("cut")

@perdure.resilient
def train(round):
    state = {"sum": torch.zeros(1) + round.rank}
    first = round.checkpointer.restore(state) or 0
    emit("entered", round, first=first, is_exact=state["sum"].item() == first + round.rank)
    for step in range(first + 1, 100_000):
        time.sleep(0.1)
        meet(round, step)
        state["sum"] += 1
        round.ping(step)
        # Rank 0 announces the next due step only after the cut. Otherwise just one of the others might get it in time.
        if step == 30 and round.rank == 0:
            await_cut(round)
        is_due = round.checkpointer.due(step)
        if step == 30 and round.rank > 0:
            await_cut(round)
        if is_due:
            round.checkpointer.save(step, state)
        if round.index > 0:
            return

train()
"""


@pytest.fixture
def network():
    try:
        network = Network("controller", *NODES)
    except RuntimeError as error:
        pytest.skip(f"no network namespaces can be made here: {error}")
    yield network
    network.remove()


def test_the_job_resumes_on_the_same_nodes_from_their_local_checkpoints(launch, network, tmp_path):
    job = launch(
        TRAINER,
        nodes=NODES,
        nproc=1,
        prefixes={name: network.prefix(name) for name in network.names},
        host=network.address("controller"),
        active_world_size=3,
        min_world_size=3,
        non_persistent_local_ckpt_dir=tmp_path / "local",
        non_persistent_save_interval="auto",
        heartbeat_interval=4,
        heartbeat_timeout=8,
        takeover_timeout=2,
        soft_timeout=10,
        hard_timeout=13,
        barrier_timeout=15,
    )
    before = job.wait_round(0)
    job.wait_round(0, "trains")
    for node in ("n1", "n2"):
        network.cut(node)
    job.set_flag("cut")
    job.wait_log("silent_nodes", "2 nodes went silent together")
    job.wait_log("still_waiting", "on silent nodes")
    for node in ("n1", "n2"):
        network.reconnect(node)
    after = job.wait_round(1)
    assert job.wait_end() == 0
    assert [assignment.slot for assignment in after.values()] == [before[rank].slot for rank in after]
    assert all(assignment.more["first"] > 0 and assignment.more["is_exact"] for assignment in after.values())
    assert any("has lost the connection to the round's store" in line["text"] for line in job.log("fault"))
    assert not job.log("node_lost")
    assert not job.log("controller_back")
    assert not any("at the same steps" in line["text"] for line in job.log())
