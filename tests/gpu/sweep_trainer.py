"""The sweep's trainers for DDP and FSDP2. The arguments are one of those names and the number of steps."""

import sys

import sweep_kit
import torch
import torch.distributed as dist
from gpu_kit import own_gpu
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler

import perdure


def parallelize(model, kind):
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    for part in (model[0], model[4], model):
        fully_shard(part, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    return model


def local_parameters(model):
    for each in model.parameters():
        yield each.to_local() if isinstance(each, DTensor) else each


@perdure.resilient
def train(round, kind, steps):
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    try:
        torch.manual_seed(0)
        layers = (nn.Linear(8, 16), nn.LayerNorm(16), nn.GELU(), nn.Dropout(0.1), nn.Linear(16, 1))
        model = parallelize(nn.Sequential(*layers).to(device), kind)
        optimizer = torch.optim.AdamW(model.parameters())
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        dataset = torch.randn(256, 8)
        loader = DataLoader(dataset, 8, sampler=DistributedSampler(dataset), pin_memory=True)
        for step, batch in round.steps(steps, model=model, optimizer=optimizer, scheduler=scheduler, loader=loader):
            if sweep_kit.begin_step(round, step, local_parameters(model)):
                break
            optimizer.zero_grad()
            with torch.autocast("cuda", torch.bfloat16, enabled=kind == "ddp"):
                loss = model(batch.to(device, non_blocking=True)).float().square().mean()
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
    finally:
        dist.destroy_process_group()


train(sys.argv[1], int(sys.argv[2]))
