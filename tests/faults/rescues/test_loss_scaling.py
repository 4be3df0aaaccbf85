"""Jobs whose gradients overflow under a GradScaler: with shards, in a pipeline, and after a restart."""

HEAD = """
import itertools, trainer_kit, perdure, torch, torch.distributed as dist
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
"""

SHARDED = """
@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    shard = torch.nn.Linear(4, 1)
    optimizer, scaler = torch.optim.SGD(shard.parameters(), lr=0.01), ShardedGradScaler("cpu", init_scale=64.0)
    for step in range(1, 7):
        optimizer.zero_grad()
        for batches in round.replayable(step, itertools.repeat(torch.ones(4) * round.rank), shard):
            loss = shard(next(batches)).square().sum()
            scaler.scale(loss).backward()
            if round.rank == 1 and step in (1, 4):
                shard.bias.grad += float("inf" if step == 1 else "nan")
            scaler.unscale_(optimizer)
            norm = shard.bias.grad.square()
            dist.all_reduce(norm)
            round.validate("loss", loss)
            round.validate("norm", norm, spikes=True)
        scaler.step(optimizer)
        scaler.update()
        round.ping(step)
        if (round.index, round.rank, step) == (0, 0, 5):
            raise ValueError("restart")
    assert scaler.get_scale() == 16.0
train()
"""

PIPELINE = """
@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    stage, scaler = torch.nn.Linear(4, 4), torch.amp.GradScaler("cpu")
    for step, factor in ((1, 1e36), (2, float("nan"))):
        stage.zero_grad()
        for _ in round.replayable(step, iter(()), stage):
            inputs = torch.ones(4, requires_grad=True)
            outputs, gradient = stage(inputs), torch.empty(4)
            if round.rank == 1:  # only the last stage has a loss to scale
                scaler.scale(outputs.sum() * factor).backward()
                dist.send(inputs.grad, 0)
            else:
                dist.recv(gradient, 1)
                outputs.backward(gradient)
            round.validate("norm", stage.bias.grad.norm())
train()
"""


def test_an_overflow_in_one_shard_is_accepted_on_all_ranks_in_every_round(launch):
    job = launch(SHARDED, head=HEAD, nproc=2)
    assert job.wait_end() == 0
    assert [line["kind"] for line in job.log("recovered")] == ["exception"]
    assert job.log("result") == []


def test_a_stage_without_the_scaler_accepts_an_overflow_but_not_the_gradients_of_a_nan_loss(launch):
    job = launch(PIPELINE, head=HEAD, nproc=2)
    assert job.wait_end() in (16, 17)
    assert {line["step"] for line in job.log("result")} == {2}
