"""A persistent loader worker that augments with three generators, behind a weighted sampler."""

import random

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, Dataset

import perdure
from perdure.tests.rehearsals import toy


class Augmented(Dataset):
    rows = toy.vectors(20)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        x, y = self.rows[index]
        return x * random.uniform(0.8, 1.2) + np.random.normal() * torch.randn(8) / 10, y


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    sampler = torch.utils.data.WeightedRandomSampler(torch.arange(1.0, 21), 20)
    model, loader = toy.mlp(), DataLoader(Augmented(), 4, sampler=sampler, num_workers=1, persistent_workers=True)
    optimizer = torch.optim.NAdam(model.parameters())
    for _, (x, y) in round.steps(epochs=10, loader=loader, model=model, optimizer=optimizer):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


if __name__ == "__main__":
    train()
