"""Tiny datasets and models for the trainers. Like files, the datasets are the same in every process."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def _labelled(count, *shape):
    generator = torch.Generator().manual_seed(count)
    return TensorDataset(torch.randn(count, *shape, generator=generator), torch.arange(count) % 4)


def vectors(count):
    return _labelled(count, 8)


def images(count):
    return _labelled(count, 1, 8, 8)


def tokens(count):
    return torch.randint(20, (count,), generator=torch.Generator().manual_seed(count))


def mlp(inputs=8, outputs=4):
    return nn.Sequential(nn.Linear(inputs, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, outputs))


def convnet():
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten(), nn.Linear(72, 4))


@torch.no_grad()
def validate(model):
    model.eval()
    loss = sum(nn.functional.cross_entropy(model(x), y).item() for x, y in DataLoader(vectors(8), 4)) / 2
    model.train()
    return loss
