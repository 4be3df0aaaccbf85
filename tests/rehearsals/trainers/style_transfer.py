"""L-BFGS with a closure, which optimizes an image instead of a model."""

import torch
import torch.nn.functional as F

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    features, image = toy.convnet()[:3].eval().requires_grad_(False), torch.rand(1, 1, 8, 8, requires_grad=True)
    target, optimizer = features(torch.rand(1, 1, 8, 8)), torch.optim.LBFGS([image], 0.1, max_iter=2, history_size=3)

    def closure():
        image.data.clamp_(0, 1)
        optimizer.zero_grad()
        loss = F.mse_loss(features(image), target)
        loss.backward()
        return loss

    for _ in round.steps(300, image=image, optimizer=optimizer):
        optimizer.step(closure)


if __name__ == "__main__":
    train()
