"""A variational autoencoder with a function for one epoch, and a scheduler step between the epochs."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


def train_epoch(round, state, step):
    model, optimizer = state["model"], state["optimizer"]
    for x, _ in state["loader"]:
        step += 1
        mean, log_std = model.encoder(x).chunk(2, 1)
        divergence = (mean.square() + (2 * log_std).exp()).mean() / 2 - log_std.mean()
        optimizer.zero_grad()
        (F.mse_loss(model.decoder(mean + log_std.exp() * torch.randn_like(mean)), x) + divergence).backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
    return step


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = nn.ModuleDict({"encoder": toy.mlp(), "decoder": toy.mlp(2, 8)})
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    loader = perdure.ResumableLoader(DataLoader(toy.vectors(12), 4, shuffle=True))
    state = perdure.exact_state(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
    step = round.checkpointer.restore(state) or 0
    for _ in range(loader.epoch, 10):
        step = train_epoch(round, state, step)
        scheduler.step()


if __name__ == "__main__":
    train()
