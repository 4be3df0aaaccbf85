"""A script with `perdure.steps` on GPUs: a hot spare takes over its variables, and another world size gets them."""

from functools import partial

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.release, pytest.mark.gpus(3)]

SCRIPT = """
import torch, torch.distributed as dist
from torch import nn

def main():
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    torch.manual_seed(dist.get_rank())
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4).to(device))
    optimizer = torch.optim.Adam(model.parameters())
    count, hidden = 0, None
    X = torch.randn(6000, 4, device=device)
    for step, _ in perdure.steps(8, model=model, optimizer=optimizer, X=X, count=count, hidden=hidden):
        round = perdure.current_round()
        if step == 4 and round.index == 0 and "HOLD" in os.environ:
            emit("holding", round)
            wait_flag("never")
        optimizer.zero_grad()
        output = model(X) + (0 if hidden is None else hidden)
        X = torch.randn(X.shape, device=device)
        output.square().mean().backward()
        optimizer.step()
        hidden = output.detach().mean(0)
        count += 1
    assert (count, X.device, hidden.device) == (8, device, device)
    emit("result", perdure.current_round(), values=[each.tolist() for each in model.parameters()])

main()
"""


@pytest.fixture
def start(launch_on_gpus):
    return partial(launch_on_gpus, SCRIPT, framework="loop")  # the kit that the script imports has a decorator


def results(job):
    assert job.wait_end() == 0, job.output()
    return {each.rank: each.more["values"] for each in job.events("result")}


def test_a_hot_spare_takes_over_with_the_same_bits(start, tmp_path):
    expected = results(start())
    options = {"nproc": 3, "active_world_size": 2, "recovery_timeout": 60}
    job = start(env={"HOLD": "1"}, save=tmp_path / "saves", save_interval=2, **options)
    job.wait_log("checkpoint", "step 2 ")
    job.kill(job.wait_event("holding", rank=0))
    assert results(job) == expected


def test_the_variables_reach_the_ranks_of_other_worlds(start, tmp_path):
    options = {"save": tmp_path / "saves", "on_busy": "wait"}
    assert results(start(exit_interval=3, **options)) == {}
    assert results(start(nproc=3, exit_interval=6, **options)) == {}
    assert results(start(nproc=1, **options)).keys() == {0}
