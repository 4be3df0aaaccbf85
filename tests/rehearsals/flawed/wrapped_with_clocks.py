"""A loop with the wrappers of Accelerate or Fabric, whose state has clocks of several types. It resumes exactly."""

import sys
import time
from collections import deque

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class EpisodeStatistics:
    """Like Gymnasium's `RecordEpisodeStatistics`."""

    def __init__(self):
        self.start_times = np.zeros(2)
        self.durations = deque(maxlen=3)

    def record(self):
        self.durations.append(time.perf_counter() - self.start_times[0])
        self.start_times[:] = time.perf_counter()


def wrapped(model, optimizer, loader):
    if sys.argv[1] == "accelerate":
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True)
        return accelerator, *accelerator.prepare(model, optimizer, loader)
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu")
    return fabric, *fabric.setup(model, optimizer), fabric.setup_dataloaders(loader)


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = toy.mlp(), DataLoader(toy.vectors(12), 4, shuffle=True)
    library, model, optimizer, loader = wrapped(model, torch.optim.AdamW(model.parameters()), loader)
    episodes, times = EpisodeStatistics(), {"tensor": torch.zeros(9, dtype=torch.float64), "float": 0.0}
    for _, (x, y) in round.steps(100, loader=loader, model=model, optimizer=optimizer, episodes=episodes, times=times):
        optimizer.zero_grad()
        library.backward(F.cross_entropy(model(x), y))
        optimizer.step()
        episodes.record()
        times["float"] = time.perf_counter()
        times["tensor"].fill_(times["float"])


if __name__ == "__main__":
    train()
