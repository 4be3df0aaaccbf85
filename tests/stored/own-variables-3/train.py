"""Does not pass its lists and dicts. Each epoch changes one before its batch loop."""

from collections import deque

import torch

import perdure

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
samples, history, window, phases = [], {"ends": [], "sum": torch.zeros(())}, deque(maxlen=2), [1, 2, 3]
step = 0
for _, batches in perdure.epochs(3, loader=range(4), model=model, optimizer=optimizer):
    phase = str(phases.pop(0))
    for _ in batches:
        optimizer.zero_grad()
        model.weight.sum().backward()
        optimizer.step()
        samples += map(torch.tensor, range(10 * step, 10 * step + 10))
        step += 1
        history["sum"] += step
        window.append(step)
    history["ends"].append(step)
print("result:", sum(samples).item(), history["ends"], history["sum"].item(), list(window), phase)
