"""Matrix factorization with sparse gradients, which builds plain state dicts for each save and seeds each step."""

import math

import torch
from torch import nn

import perdure


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = nn.Embedding(20, 4, sparse=True)
    optimizer = torch.optim.Adagrad(model.parameters(), 0.1)
    saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "best": math.inf}
    done = round.checkpointer.restore(saved) or 0
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    best = saved["best"]
    for step in range(done + 1, 1001):
        pairs = torch.randint(20, (2, 4), generator=torch.Generator().manual_seed(step))
        loss = (model(pairs).prod(0).sum(1) - 1).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        best = min(best, loss.item())
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(
                step, {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "best": best}
            )


if __name__ == "__main__":
    train()
