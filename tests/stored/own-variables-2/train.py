"""Does not pass its generators. Each epoch draws before its batch loop, and in it."""

import random

import numpy as np
import torch

import perdure

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
plain, numpys, torchs = random.Random(1), np.random.RandomState(2), torch.Generator().manual_seed(3)
for _, batches in perdure.epochs(3, loader=range(4), model=model, optimizer=optimizer):
    scale = plain.getrandbits(8)
    for _ in batches:
        optimizer.zero_grad()
        drawn = scale * int(numpys.randint(256)) + int(torch.randint(256, (), generator=torchs))
        (drawn * model.weight).sum().backward()
        optimizer.step()
print("result:", model.weight.item())
