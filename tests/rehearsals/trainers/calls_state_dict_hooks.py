"""A temperature that the forward pass lowers, and that hooks add to the state dict."""

import torch
import torch.nn.functional as F
from torch import nn

import perdure


class Annealed(nn.Linear):
    temperature = 2.0

    def forward(self, x):
        self.temperature *= 0.95
        return super().forward(x) / self.temperature


def store(module, state, prefix, _):
    state[prefix + "temperature"] = torch.tensor(module.temperature, dtype=torch.float64)


def load(module, state, prefix, *_):
    module.temperature = state.pop(prefix + "temperature").item()


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model = Annealed(8, 4)
    model.register_state_dict_post_hook(store)
    model.register_load_state_dict_pre_hook(load)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 1001):
        x, y = torch.randn(4, 8), torch.randint(4, (4,))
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
