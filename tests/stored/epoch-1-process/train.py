"""The trainer of the stored checkpoint. In a resume, both integers of its preamble look like facts of the process."""

import os

import torch
from torch.utils.data import DataLoader

import perdure


def train(loader, model, optimizer):
    pid = os.getpid()
    scale = max(int(model.bias.item()), 0)  # 0 after the first step, like the rank
    for batch in loader:
        optimizer.zero_grad()
        (model(batch).sum() * scale).backward()
        optimizer.step()
    print("result:", model.bias.item(), scale, pid == os.getpid())


torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
torch.nn.init.constant_(model.bias, 5)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
loader = DataLoader(torch.ones(4, 1))
for _, batches in perdure.epochs(1, loader=loader, model=model, optimizer=optimizer):
    train(batches, model, optimizer)
