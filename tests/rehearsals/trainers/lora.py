"""A frozen model with a low-rank adapter. Only the adapter is saved, and gradients are accumulated."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    base = toy.mlp().requires_grad_(False).eval()
    adapter = nn.Sequential(nn.Dropout(0.1), nn.Linear(8, 2, bias=False), nn.Linear(2, 4, bias=False))
    nn.init.zeros_(adapter[2].weight)
    optimizer, loader = torch.optim.AdamW(adapter.parameters(), 0.01), DataLoader(toy.vectors(26), 2, shuffle=True)
    warmup = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 10))
    for _, batches in round.steps(
        500, accumulate=3, keep_global_batch=True, loader=loader, adapter=adapter, optimizer=optimizer, warmup=warmup
    ):
        for x, y in batches:
            (F.cross_entropy(base(x) + adapter(x), y) / len(batches)).backward()
        optimizer.step()
        warmup.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    train()
