"""A seed at the top of the script, and a random split inside the function."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy

torch.manual_seed(0)


@perdure.resilient
def train(round):
    training, _ = torch.utils.data.random_split(toy.vectors(25), [20, 5])
    model, loader = toy.mlp(), perdure.ResumableLoader(DataLoader(training, 4, shuffle=True))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    state = perdure.exact_state(model=model, optimizer=optimizer, loader=loader)
    done = round.checkpointer.restore(state) or 0
    for step, (x, y) in zip(range(done + 1, 1001), loader.cycle(), strict=False):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()
