"""A plateau scheduler, and early stopping that keeps the best weights and leaves the loop by `break`."""

import copy
import math

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class EarlyStopping:
    def __init__(self):
        self.best, self.weights, self.bad_epochs = math.inf, None, 0

    def should_stop(self, loss, model):
        self.bad_epochs += 1
        if loss < self.best - 0.5:
            self.best, self.weights, self.bad_epochs = loss, copy.deepcopy(model.state_dict()), 0
        return self.bad_epochs >= 3


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader, stopping = toy.mlp(), DataLoader(toy.vectors(12), 4, shuffle=True), EarlyStopping()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, threshold=0.2)
    loop = round.steps(
        epochs=100, loader=loader, model=model, optimizer=optimizer, scheduler=scheduler, stopping=stopping
    )
    for _, (x, y) in loop:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        if loop.ends_epoch:
            loss = toy.validate(model)
            scheduler.step(loss)
            if stopping.should_stop(loss, model):
                break
    model.load_state_dict(stopping.weights)


if __name__ == "__main__":
    train()
