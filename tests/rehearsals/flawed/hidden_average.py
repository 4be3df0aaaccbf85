"""A moving average in a plain tensor, which perdure is not given. It never affects the weights."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = toy.mlp()
    optimizer, average = torch.optim.SGD(model.parameters(), 0.1), torch.zeros(4, 8)
    for _, (x, y) in round.steps(100, loader=DataLoader(toy.vectors(20), 4), model=model, optimizer=optimizer):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        average.lerp_(x, 0.1)


if __name__ == "__main__":
    train()
