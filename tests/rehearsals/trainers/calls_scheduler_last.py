"""A save that is waited for in the branch that stops, and a scheduler step as the loop's last statement."""

import torch
import torch.nn.functional as F

import perdure
from perdure.tests.rehearsals import toy


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = toy.mlp()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    state = perdure.exact_state(model=model, optimizer=optimizer, scheduler=scheduler)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        x, y = torch.randn(4, 8), torch.randint(4, (4,))
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.should_stop(step):
            round.checkpointer.save(step, state, last=True).wait()
            return
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        scheduler.step()


if __name__ == "__main__":
    train()
