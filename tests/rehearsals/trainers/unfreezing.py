"""Fine-tuning that trains the head first, and unfreezes the backbone at one step."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = toy.convnet(), DataLoader(toy.images(20), 4, shuffle=True)
    model[:-1].requires_grad_(False).eval()
    optimizer = torch.optim.Adam(
        [{"params": model[:-1].parameters(), "lr": 1e-3}, {"params": model[-1].parameters()}], 0.01
    )
    for step, (images, labels) in round.steps(100, loader=loader, model=model, optimizer=optimizer):
        if step == 6:
            model.requires_grad_(True).train()
        optimizer.zero_grad()
        F.cross_entropy(model(images), labels).backward()
        optimizer.step()


if __name__ == "__main__":
    train()
