"""Runs perdure's loop in one process, with checkpoints in memory."""

import copy
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import DataLoader

import perdure
from perdure.protocol.settings import Settings


def dump(entry):
    if hasattr(entry, "state_dict"):
        return copy.deepcopy(entry.state_dict())
    return {key: dump(each) for key, each in entry.items()} if isinstance(entry, dict) else copy.deepcopy(entry)


def load(state, saved):
    for key, each in saved.items():
        if hasattr(state.get(key), "load_state_dict"):
            state[key].load_state_dict(each)
        elif isinstance(state.get(key), dict):
            load(state[key], each)
        else:
            state[key] = each


class Run:
    """Calls a training function, and is its checkpointer, for which every step is due."""

    def __init__(self, train, saved=None, step=None):
        self.saved, self.last, self.postponed, self.checks = {} if saved is None else saved, [], [], 0
        self._step = step

        @perdure.resilient
        def call(round):
            round.settings = Settings(save="/unused", save_interval=1)
            save = SimpleNamespace(attempt_id=round.attempt_id - 1, step=step)
            round.resume = step and SimpleNamespace(step=step, save=save, world_size=1)
            torch.manual_seed(0)
            return train(round)

        with patch.object(perdure.Round, "checkpointer", self):
            self.result = call()

    def restore(self, state):
        if self._step:
            saved = copy.deepcopy(self.saved[self._step])
            if "changes" in saved["perdure"]:
                state["perdure"]["changes"].prepare(saved["perdure"]["changes"]["record"])
            load(state, saved)
        return self._step

    @property
    def restorer(self):
        def read(state, **_):
            load(state, {key: self.saved[self._step][key] for key in state if key in self.saved[self._step]})

        return SimpleNamespace(read=read, note_options=lambda state: None)

    def check(self, state):
        self.checks += 1

    def due(self, step):
        return True

    def is_scheduled(self, step):
        return self.due(step)

    def ignore(self, *args, **kwargs):
        pass

    note_step = forgo_standbys = stand_by = ignore

    def postpone(self, step):
        self.postponed.append(step)

    def save(self, step, state, last=False):
        self.saved.setdefault(step, dump(state))
        self.last += [step] * last


def build(kind=torch.optim.Adam, **options):
    model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.2), nn.Linear(4, 3))
    return model, kind(model.parameters(), lr=0.1, **options), DataLoader(torch.randn(10, 3), 2, shuffle=True)


def update(model, optimizer, batch):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()


def weights(*models):
    return [each.tolist() for model in models for each in model.parameters()]
