"""A bfloat16 model whose optimizer keeps float32 master weights."""

import torch
import torch.nn.functional as F

import perdure
from perdure.tests.rehearsals import toy


class MasterSGD(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                master = self.state[weight].setdefault("master", weight.float())
                weight.copy_(master.sub_(weight.grad, alpha=group["lr"]))


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = toy.mlp().bfloat16()
    optimizer = MasterSGD(model.parameters(), {"lr": 0.001})
    state = perdure.exact_state(model=model, optimizer=optimizer)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        x, y = torch.randn(4, 8), torch.randint(4, (4,))
        optimizer.zero_grad()
        F.cross_entropy(model(x.bfloat16()), y).backward()
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()
