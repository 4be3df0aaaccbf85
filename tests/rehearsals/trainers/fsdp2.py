"""A sharded model with bfloat16 compute and gradient clipping."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model, data = toy.mlp(), toy.vectors(40)
    for module in (model[0], model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer, loader = (
        torch.optim.AdamW(model.parameters(), 0.01),
        DataLoader(data, 4, sampler=DistributedSampler(data)),
    )
    for _, (x, y) in round.steps(1000, loader=loader, model=model, optimizer=optimizer):
        F.cross_entropy(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    train()
