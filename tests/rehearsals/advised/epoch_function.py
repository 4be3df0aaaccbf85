"""An epoch loop in a method, with code before and after a batch loop that is in a function."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


def train_one_epoch(model, optimizer, loader):
    total = 0.0
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
    return total


class Trainer:
    def fit(self):
        torch.manual_seed(0)
        model = toy.mlp()
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        loader = DataLoader(toy.vectors(12), 4, shuffle=True)
        best, self.decay = torch.full((2,), 10.0), torch.ones(2)
        for epoch, batches in perdure.epochs(4, model=model, sgd=sgd, loader=loader, best=best, decay=self.decay):
            sgd.param_groups[0]["lr"] *= self.decay[0].item()
            loss = train_one_epoch(model, sgd, batches)
            best, self.decay = 0.5 * best + loss, 0.9 * self.decay
            if epoch % 2 == 1:
                sgd.param_groups[0]["weight_decay"] = 0.01 * best[0].item()


if __name__ == "__main__":
    Trainer().fit()
