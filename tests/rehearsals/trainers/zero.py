"""DDP with a sharded optimizer and a one-cycle schedule."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(round.rank)
    model = DDP(toy.mlp())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01, betas=(0.9, 0.99))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, 100)
    for _ in round.steps(100, model=model, optimizer=optimizer, scheduler=scheduler):
        optimizer.zero_grad()
        F.mse_loss(model(torch.randn(4, 8)), torch.randn(4, 4)).backward()
        optimizer.step()
        scheduler.step()


if __name__ == "__main__":
    train()
