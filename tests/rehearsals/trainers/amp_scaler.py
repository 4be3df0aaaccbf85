"""Mixed precision with a gradient scaler that skips some updates."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, loader = toy.mlp(), DataLoader(toy.vectors(20), 4, shuffle=True)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18, growth_interval=2)
    for _, (x, y) in round.steps(1000, loader=loader, model=model, optimizer=optimizer, scaler=scaler):
        with torch.autocast("cpu", torch.float16):
            loss = F.cross_entropy(model(x), y)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()


if __name__ == "__main__":
    train()
