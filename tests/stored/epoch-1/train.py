"""The trainer of the stored checkpoint. Its arithmetic is exact, so the result is the same on every machine."""

import random

import torch
from torch.utils.data import DataLoader

import perdure


class Meter:
    def __init__(self):
        self.total = 0.0
        self.values = []


def train(loader, model, optimizer):
    meter = Meter()
    scale = model.bias.item() % 3 + random.randint(1, 3)
    for i, batch in enumerate(loader, 1):
        optimizer.zero_grad()
        loss = model(batch).sum() * scale * i
        loss.backward()
        optimizer.step()
        meter.total += loss.item()
        meter.values.append(i)
        if i == 1:
            first = loss.detach()
    return meter.total, meter.values, first.item()


random.seed(0)
torch.manual_seed(0)
model = torch.nn.Linear(2, 1).double()
for parameter in model.parameters():
    torch.nn.init.ones_(parameter)
optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
loader = DataLoader(torch.arange(16.0).double().view(8, 2), batch_size=2, shuffle=True)
rate = 1.0
history = []
loop = perdure.epochs(3, loader=loader, model=model, optimizer=optimizer, rate=rate, history=history)
for epoch, batches in loop:
    rate /= 2
    optimizer.param_groups[0]["lr"] = rate
    history.append((epoch, train(batches, model, optimizer)))
print("result:", model.weight.tolist(), history)
