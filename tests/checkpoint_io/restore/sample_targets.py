"""Stateful objects to save and restore."""

import dataclasses
import itertools

import pytest
import torch
from torch import nn

from perdure import checkpoint_io


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Saves a state with the real writer, and returns the checkpoint's path."""
    root, numbers = tmp_path_factory.mktemp("checkpoints"), itertools.count()

    def save(state):
        path = root / str(next(numbers))
        checkpoint_io.save(state, checkpoint_id=path)
        return path

    yield save
    checkpoint_io.api.drop_in.close()


class Holder:
    def __init__(self, state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state.clear()  # as loaders do: the argument must not be this very dict
        self.state = state


class App:
    def __init__(self, model, optimizer):
        self.model, self.optimizer = model, optimizer

    def state_dict(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state):
        self.model.load_state_dict(state["model"], strict=False)
        self.optimizer.load_state_dict(state["optimizer"])


def build(steps=0, layers=2, width=4):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)), nn.BatchNorm1d(width))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    for _ in range(steps):
        learn(model, optimizer)
    return model, optimizer


def learn(model, optimizer):
    optimizer.zero_grad()
    model(torch.arange(12.0).view(3, 4)).pow(3).sum().backward()
    optimizer.step()


def equal(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


@dataclasses.dataclass
class Bundle:
    inside: object
