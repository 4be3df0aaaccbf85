"""A denoiser in a trainer class, with a generator of its own, and averaged weights that are swapped in for sampling."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class Trainer:
    def __init__(self):
        self.model, self.noise = toy.mlp(9, 8), torch.Generator().manual_seed(7)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.shadow = {name: each.detach().clone() for name, each in self.model.named_parameters()}

    def swap(self):
        for name, each in self.model.named_parameters():
            each.data, self.shadow[name] = self.shadow[name], each.data

    def fit(self, round, loader):
        for step, (clean, _) in round.steps(700_000, loader=loader, **vars(self)):
            level, noise = torch.rand(len(clean), 1), torch.randn(clean.shape, generator=self.noise)
            F.mse_loss(self.model(torch.cat([clean.lerp(noise, level), level], 1)), noise).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            for name, each in self.model.named_parameters():
                self.shadow[name].lerp_(each.detach(), 0.01)
            if step % 4 == 0:
                self.swap()
                print("sample", self.model(torch.randn(9)).tolist())
                self.swap()


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    Trainer().fit(round, DataLoader(toy.vectors(20), 4, shuffle=True))


if __name__ == "__main__":
    train()
