"""Contrastive learning whose forward pass updates a momentum encoder and a queue."""

import copy

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class Contrast(nn.Module):
    def __init__(self):
        super().__init__()
        self.query = toy.mlp()
        self.key = copy.deepcopy(self.query).requires_grad_(False)
        self.register_buffer("queue", torch.randn(12, 4))
        self.register_buffer("head", torch.tensor(0))

    def forward(self, x):
        for key, query in zip(self.key.parameters(), self.query.parameters(), strict=True):
            key.data = key.data.lerp(query.data, 0.1)
        queries, keys = self.query(x + torch.randn_like(x)), self.key(x + torch.randn_like(x))
        logits = queries @ torch.cat([keys, self.queue]).T
        self.queue[self.head : self.head + len(x)] = keys
        self.head.add_(len(x)).remainder_(len(self.queue))
        return F.cross_entropy(logits, torch.arange(len(x)))


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = Contrast(), DataLoader(toy.vectors(20), 4, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.03, momentum=0.9)
    for _, (x, _labels) in round.steps(epochs=200, loader=loader, model=model, optimizer=optimizer):
        loss = model(x)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


if __name__ == "__main__":
    train()
