"""A counter in a closure that acts only from step 8 on, so that the steps after an earlier resume repeat exactly."""

import torch

import perdure


def after(limit):
    calls = 0

    def is_reached():
        nonlocal calls
        calls += 1
        return calls >= limit

    return is_reached


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    model.is_late = after(8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in round.steps(100, model=model, optimizer=optimizer):
        optimizer.zero_grad()
        (model(torch.randn(4)) - float(model.is_late())).square().sum().backward()
        optimizer.step()


train()
