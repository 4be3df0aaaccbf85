"""A hand-written loop whose state is a plain dict. Its steps draw no random numbers."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.tests.rehearsals import toy


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4))
        self.temperature = 1.0

    def forward(self, x):
        self.temperature *= 1.1
        return self.layers(x) / self.temperature

    def get_extra_state(self):
        return self.temperature

    def set_extra_state(self, state):
        self.temperature = state


class Warmup:
    def __init__(self):
        self.length, self.count = 10, 0

    def factor(self):
        self.count += 1
        return self.count / self.length

    def state_dict(self):
        return {"length": self.length, "count": self.count}

    def load_state_dict(self, state):
        vars(self).update(state)


@perdure.resilient
def train(round):
    torch.manual_seed(0)
    model, warmup = Network(), Warmup()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = list(DataLoader(toy.vectors(20), 4))
    loader = perdure.ResumableLoader(loader)
    values = {"baseline": 1.0}
    state = {"model": model, "optimizer": optimizer, "warmup": warmup, "loader": loader, "values": values}
    done = round.checkpointer.restore(state) or 0
    for step, (x, y) in zip(range(done + 1, 1001), loader.cycle(), strict=False):
        loss = F.cross_entropy(model(x), y)
        values["baseline"] += 0.1 * loss.item()
        optimizer.zero_grad()
        (loss * warmup.factor() / values["baseline"]).backward()
        optimizer.step()
        if step == 1:
            model.eval()
            print(model.layers(x).mean())
            model.train()
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
        if round.should_stop(step):
            return


if __name__ == "__main__":
    train()
