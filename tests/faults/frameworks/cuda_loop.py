"""`round.steps` on GPUs, with DDP, FSDP2 or two pipeline stages. Without perdure, the steps run in a plain loop."""

import itertools
import os
import random

import numpy as np
import torch
import torch.distributed as dist
from framework_kit import OPTIONS, STEPS, begin_round, enter_directory, finish, noise, rank, reach
from gpu_kit import own_gpu
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import perdure

WIDTH = 32


def block():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH), nn.GELU(), nn.Dropout(0.2))


class DataParallel:
    """DistributedDataParallel with bf16 autocast."""

    def __init__(self, device):
        self.model = nn.parallel.DistributedDataParallel(nn.Sequential(block(), block()).to(device), [device.index])

    def sampler(self, rows):
        return DistributedSampler(rows)

    def backward(self, batch):
        with torch.autocast("cuda", torch.bfloat16):
            loss = nn.functional.mse_loss(self.model(batch), batch)
        loss.backward()


class Sharded(DataParallel):
    """FSDP2 with bf16 parameters."""

    def __init__(self, device):
        self.model = nn.Sequential(block(), block()).to(device)
        for each in (*self.model, self.model):
            fully_shard(each, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))


class Pipeline:
    """One stage for each rank, with the schedule 1F1B. All stages read the same batches."""

    def __init__(self, device):
        from torch.distributed import pipelining

        self.model = nn.ModuleDict({f"stage{rank()}": block()}).to(device)
        examples = {}
        if hasattr(pipelining.PipelineStage, "_shape_inference"):  # see "Other versions" in docs/support.md
            examples = dict.fromkeys(("input_args", "output_args"), torch.empty(2, WIDTH, device=device))
        stage = pipelining.PipelineStage(
            self.model[f"stage{rank()}"], rank(), dist.get_world_size(), device, **examples
        )
        self._schedule = pipelining.Schedule1F1B(stage, n_microbatches=2, loss_fn=nn.functional.mse_loss)

    def sampler(self, rows):
        return DistributedSampler(rows, num_replicas=1, rank=0)

    def backward(self, batch):
        if rank() == 0:
            self._schedule.step(batch)
        else:
            self._schedule.step(target=batch)


def epochs_of(loader):
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader


def plain_steps(total, loader, **state):
    return zip(range(1, total + 1), epochs_of(loader), strict=False)


def train(steps):
    begin_round()
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
    rows = torch.randn(48, WIDTH)
    parallel = {"ddp": DataParallel, "fsdp2": Sharded, "pipeline": Pipeline}[OPTIONS["parallelism"]](device)
    torch.cuda.manual_seed(rank())
    model = parallel.model
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    loader = DataLoader(rows, 4, sampler=parallel.sampler(rows), pin_memory=True, num_workers=OPTIONS.get("workers", 0))
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    masks = torch.Generator(device).manual_seed(1)
    if OPTIONS.get("passes_generator", True):
        state["masks"] = masks
    unsaved = [torch.Generator(device).manual_seed(2)]
    for step, batch in steps(STEPS, loader=loader, **state):
        reach("step", step)
        mask = torch.rand(batch.shape, generator=masks, device=device) > 0.1
        if OPTIONS.get("generator_in_list"):
            mask &= torch.rand(batch.shape, generator=unsaved[0], device=device) > 0.1
        parallel.backward(batch.to(device, non_blocking=True) * mask * noise())
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    finish(model)
    dist.destroy_process_group()


@perdure.resilient
def train_resiliently(round):
    train(round.steps)


enter_directory()
torch.use_deterministic_algorithms(True)
if "PERDURE_SLOT" in os.environ:
    train_resiliently()
else:
    train(plain_steps)
