"""A policy gradient whose baseline is a local number."""

import torch

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, baseline = toy.mlp(), 0.0
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in round.steps(100, model=model, optimizer=optimizer):
        policy = torch.distributions.Categorical(logits=model(torch.randn(4, 8)))
        actions = policy.sample()
        baseline += 0.1 * (actions.float().mean().item() - baseline)
        optimizer.zero_grad()
        (policy.log_prob(actions) * (baseline - actions)).mean().backward()
        optimizer.step()


if __name__ == "__main__":
    train()
