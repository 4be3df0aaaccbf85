"""Gradients that differ in their last bits from run to run, as with atomic additions on a GPU."""

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = toy.mlp(), DataLoader(toy.vectors(20), 4, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for _, (x, y) in round.steps(100, loader=loader, model=model, optimizer=optimizer):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        for each in model.parameters():
            each.grad *= torch.from_numpy(np.random.default_rng().normal(1, 1e-5, each.shape))
        optimizer.step()


if __name__ == "__main__":
    train()
