"""FSDP2 loses a node with its disk, while a replication takes several steps."""

import pytest

from ..slow_link import DEADLINE_S, JOB, RANKS, replace_node, slow_link

pytestmark = [pytest.mark.fault, pytest.mark.netns, pytest.mark.release]

TRAINER = """
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from perdure.checkpoint_io.saving import interval

interval.EXTRAPOLATION = 0.001  # `auto` expects so many faults that it saves as often as it can
STEPS = 100

def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(256, 256), torch.nn.Linear(256, 256))
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (4,)))
    return model, torch.optim.AdamW(model.parameters())

def train_step(model, optimizer, step):
    optimizer.zero_grad()
    model(torch.full((2, 256), step + dist.get_rank() / 4)).square().mean().backward()
    optimizer.step()

@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    model, optimizer = build()
    loop = perdure.steps(STEPS, model=model, optimizer=optimizer)
    resumed = loop.step
    for step, _ in loop:
        train_step(model, optimizer, step)
        if round.index == round.rank == 0:
            time.sleep(0.4)
            with open("steps", "a") as file:
                file.write(".")
    reference, optimizer = build()
    for step in range(1, STEPS + 1):
        train_step(reference, optimizer, step)
    pairs = zip(model.parameters(), reference.parameters())
    is_exact = all(torch.equal(one.to_local(), other.to_local()) for one, other in pairs)
    emit("finished", round, resumed=resumed, is_exact=is_exact)

train()
"""


def lose_a_node(launch, tmp_path, interval):
    """Return the history until the loss, and the step from which the job has resumed."""
    home = tmp_path / "job0"
    local = {"non_persistent_local_ckpt_dir": home / "local", "non_persistent_save_interval": interval}
    with slow_link("4mbit"):
        job = launch(TRAINER, replication=1, **local, **JOB)
        history = replace_node(job, home)
        assert job.wait_end(DEADLINE_S) == 0
    results = [event.more for event in job.events("finished")]
    assert [result["is_exact"] for result in results] == [True] * RANKS
    return history, results[0]["resumed"]


def test_a_lost_node_costs_at_most_two_automatic_intervals(launch, tmp_path):
    history, resumed = lose_a_node(launch, tmp_path, "auto")
    history.assert_two_intervals_at_most(resumed)


def test_replication_skips_checkpoints_if_a_fixed_interval_is_too_short(launch, tmp_path):
    history, resumed = lose_a_node(launch, tmp_path, 2)
    assert history.longest_interval(history.replicated) > 2
    assert resumed >= sorted(history.replicated)[-2], "the reports of the newest replicas may be lost with the node"
    assert history.most_shards <= 4 * 2 * RANKS
