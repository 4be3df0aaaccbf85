"""Stochastic weight averaging, with a second scheduler that takes over, and a pass over the data at the end."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = toy.convnet(), DataLoader(toy.images(12), 4, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    average = torch.optim.swa_utils.AveragedModel(model)
    cosine, constant = (
        torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4),
        torch.optim.swa_utils.SWALR(optimizer, 0.05),
    )
    loop = round.steps(
        epochs=4, loader=loader, model=model, optimizer=optimizer, average=average, schedulers=[cosine, constant]
    )
    for _, (images, labels) in loop:
        optimizer.zero_grad()
        F.cross_entropy(model(images), labels).backward()
        optimizer.step()
        if loop.ends_epoch and loop.epoch >= 1:
            average.update_parameters(model)
            constant.step()
        elif loop.ends_epoch:
            cosine.step()
    torch.optim.swa_utils.update_bn(loader, average)


if __name__ == "__main__":
    train()
