"""A frozen backbone, and an average that an evaluation copies into the head through `.data`."""

import torch
import torch.nn.functional as F
from torch import nn

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = nn.Sequential(toy.mlp(8, 8).requires_grad_(False), nn.Linear(8, 4))
    weight, optimizer = model[1].weight, torch.optim.AdamW(model[1].parameters(), 0.02)
    average = weight.detach().clone()
    state = perdure.exact_state(model=model, optimizer=optimizer, average=average)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        x, y = torch.randn(4, 8), torch.randint(4, (4,))
        if step % 4 == 0:
            trained = weight.detach().clone()
            weight.data.copy_(average)
            print("validation", toy.validate(model))
            weight.data.copy_(trained)
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        with round.update(step, state):
            optimizer.step()
            average.lerp_(weight.detach(), 0.01)
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()
