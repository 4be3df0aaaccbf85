"""Passes only its model and its optimizer. All numbers are exact in binary."""

import copy

import torch

import perdure

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
average = copy.deepcopy(model)
global_step = 0
total = torch.zeros(())
best = None
for _, batches in perdure.epochs(3, loader=range(4), model=model, optimizer=optimizer):
    scale = 1 + global_step
    for _ in batches:
        optimizer.zero_grad()
        (scale * model.weight).sum().backward()
        optimizer.step()
        average.weight.data += model.weight.data
        global_step += 1
        total += global_step
        if global_step == 2:
            best = copy.deepcopy(model)
            best_name = f"step {global_step}"
            torch.set_float32_matmul_precision("high")
weights = [each.weight.item() for each in (model, average, best)]
print("result:", weights, global_step, total.item(), best_name, torch.get_float32_matmul_precision())
