"""Trains a small model with DDP on CPUs for STEPS steps. It also runs under torchrun."""

import os

import torch
import torch.distributed as dist
from torch import nn
from traced_steps import finish_step

import perdure


@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 8)))
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(dist.get_rank())
    for step, _ in round.steps(int(os.environ["STEPS"]), model=model, optimizer=optimizer):
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        finish_step(step, model.parameters())


train()
