"""Does not pass its lists of small arrays and tensors, nor a helper that collects numbers."""

import numpy as np
import torch

import perdure


class Recorder:
    def __init__(self):
        self.values = []
        self.calls = 0

    def add(self, value):
        self.values.append(value)
        self.calls += 1


model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
matrices, vectors, recorder = [], [], Recorder()
step = 0
for _, batches in perdure.epochs(3, loader=range(4), model=model, optimizer=optimizer):
    for _ in batches:
        optimizer.zero_grad()
        model.weight.sum().backward()
        optimizer.step()
        step += 1
        matrices += [torch.full((2, 3), step), np.full((2, 3), step)] * 5
        vectors.append(np.arange(2) * step)
        recorder.add(step)
print("result:", sum(int(matrix.sum()) for matrix in matrices), sum(vectors), sum(recorder.values), recorder.calls)
