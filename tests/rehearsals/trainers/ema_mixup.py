"""Mixup with NumPy's generator, and a moving average in a helper object without a state dict."""

import copy

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class MovingAverage:
    def __init__(self, model):
        self.module, self.updates = copy.deepcopy(model).eval(), 0

    def update(self, model):
        self.updates += 1
        decay = min(0.99, self.updates / (self.updates + 9))
        for average, value in zip(self.module.state_dict().values(), model.state_dict().values(), strict=True):
            average.copy_(decay * average + (1 - decay) * value)


@perdure.resilient
def train(round):
    torch.manual_seed(42)
    np.random.seed(42)
    model, loader = (
        toy.convnet().to(memory_format=torch.channels_last),
        DataLoader(toy.images(22), 4, shuffle=True, drop_last=True),
    )
    optimizer, ema = torch.optim.RMSprop(model.parameters(), momentum=0.9), MovingAverage(model)
    for _, (images, labels) in round.steps(epochs=300, loader=loader, model=model, optimizer=optimizer, ema=ema):
        share, targets = np.random.beta(0.8, 0.8), F.one_hot(labels, 4).float()
        loss = F.cross_entropy(model(images.lerp(images.flip(0), share)), targets.lerp(targets.flip(0), share))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        ema.update(model)


if __name__ == "__main__":
    train()
