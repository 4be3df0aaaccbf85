"""A warm spare on GPUs: it gives its memory back, and stays off the GPUs of ranks."""

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.gpus(3)]

TRAINER = """
import torch, torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

torch.manual_seed(0)

@perdure.resilient
def train(round):
    reserved = torch.cuda.memory_reserved(round.local_rank)
    emit("entered", round, reserved=reserved)
    torch.cuda.set_device(round.local_rank)
    if round.warming_up and has_flag("intrude"):
        torch.empty(1, device="cuda:1")
        set_flag("allocated")
    dist.init_process_group("nccl", device_id=torch.device("cuda", round.local_rank))
    model = fully_shard(nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2)).cuda())
    optimizer = torch.optim.Adam(model.parameters())
    for step, _ in round.steps(5, model=model, optimizer=optimizer):
        if step == 3 + round.index and "HOLD" in os.environ:
            emit("holding", round)
            wait_flag("release" if round.index else "never")
        optimizer.zero_grad()
        model(torch.randn(2, 4, device="cuda") + round.rank).square().mean().backward()
        optimizer.step()
    emit("result", round, values=[each.to_local().tolist() for each in model.parameters()])

train()
"""


def results(job):
    assert job.wait_end() == 0, job.output()
    return {each.rank: each.more["values"] for each in job.events("result")}


def test_a_warm_spare_takes_over_with_the_same_bits(launch_on_gpus, tmp_path):
    expected = results(launch_on_gpus(TRAINER))
    options = {"nproc": 3, "active_world_size": 2, "warm_spares": True, "recovery_timeout": 60}
    job = launch_on_gpus(TRAINER, env={"HOLD": "1"}, save=tmp_path / "saves", save_interval=2, **options)
    assert "the spare is warm after" in job.wait_log("warm_up")["text"], job.output()
    job.wait_log("checkpoint", "step 2 ")
    job.set_flag("intrude")
    job.kill(job.wait_event("holding", rank=0))

    assert job.wait_round(1)[0].more["reserved"] == 0
    job.wait_log("warm_up", "stays cold")
    assert not list(job.run_dir.glob("warm-up-*/**/said-allocated"))
    job.set_flag("release")
    assert results(job) == expected
