"""An endless stream of documents that are packed into sequences, with gradient accumulation by hand."""

import random

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import perdure
from perdure.tests.rehearsals import toy


class Packed(IterableDataset):
    def __iter__(self):
        documents, pending = random.Random(0), []
        while True:
            pending += documents.choices(range(20), k=documents.randint(2, 9))
            while len(pending) >= 6:
                yield torch.tensor(pending[:6])
                del pending[:6]


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(20, 8), toy.mlp(8, 20))
    optimizer = torch.optim.Adafactor(model.parameters())
    for step, tokens in round.steps(10_000, loader=DataLoader(Packed(), 2), model=model, optimizer=optimizer):
        F.cross_entropy(model(tokens[:, :-1]).mT, tokens[:, 1:]).backward()
        if step % 3 == 0:
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    train()
