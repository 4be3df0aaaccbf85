"""An image classifier with dropout, Adadelta, and a test and a scheduler step after each epoch."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.dropout, self.head = nn.Conv2d(1, 4, 3), nn.Dropout(0.25), nn.Linear(36, 4)

    def forward(self, images):
        features = F.max_pool2d(self.conv(images).relu(), 2)
        return self.head(self.dropout(features.flatten(1))).log_softmax(1)


@torch.no_grad()
def accuracy(model, loader):
    model.eval()
    correct = 0
    for images, labels in loader:
        correct += (model(images).argmax(1) == labels).sum().item()
    return correct / len(loader.dataset)


@perdure.resilient
def train(round):
    torch.manual_seed(1)
    loader, test_loader = DataLoader(toy.images(18), 4, shuffle=True), DataLoader(toy.images(8), 4)
    model = Classifier()
    optimizer = torch.optim.Adadelta(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
    loop = round.steps(epochs=14, loader=loader, model=model, optimizer=optimizer, scheduler=scheduler)
    for _, (images, labels) in loop:
        model.train()
        optimizer.zero_grad()
        F.nll_loss(model(images), labels).backward()
        optimizer.step()
        if loop.ends_epoch:
            print("accuracy", accuracy(model, test_loader))
            scheduler.step()


if __name__ == "__main__":
    train()
