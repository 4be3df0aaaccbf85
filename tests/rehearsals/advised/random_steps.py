"""A hand-written loop whose steps draw random numbers, as does an evaluation before the loop."""

import torch

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = toy.mlp()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    print(toy.validate(model))
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()
