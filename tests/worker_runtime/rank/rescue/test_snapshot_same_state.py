"""A periodic save, a rescue and the drop-in save restore the same state, whatever its entries and their nesting."""

import itertools
from collections import deque
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn

from perdure import checkpoint_io
from perdure.checkpoint_io.api import drop_in
from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import Resume, SaveEvent, Tier, checkpoint_digest
from perdure.protocol.reports.rescue import RescueOrder
from perdure.worker_runtime.rank.rescue.step_state import StepState

from ...own_loop.trainer import Trainer

pytestmark = pytest.mark.slow

LARGE = 20_000
"""Elements of a tensor that a rescue keeps by reference."""


class Counting(nn.BatchNorm1d):
    calls = 0


class WithExtraState(Counting):
    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, state):
        self.calls = state


class WithHooks(Counting):
    def __init__(self, width):
        super().__init__(width)
        self.register_state_dict_post_hook(lambda own, state, *_: state.update(calls=torch.tensor(own.calls)))
        self.register_load_state_dict_pre_hook(lambda own, state, *_: setattr(own, "calls", int(state.pop("calls"))))


class Wrapper(SimpleNamespace):
    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def trained(kind):
    model = kind(3)
    optimizer = torch.optim.Adam(model.parameters())
    return {"model": model, "optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)}


ENTRIES = {
    "ordinary": lambda: trained(nn.BatchNorm1d),
    "extra state": lambda: trained(WithExtraState),
    "hooks": lambda: trained(WithHooks),
    "wrapper": lambda: Wrapper(count=0, small=torch.zeros(2), large=torch.zeros(LARGE)),
    "plain object": lambda: SimpleNamespace(count=0, small=torch.zeros(2), large=torch.zeros(LARGE)),
    "plain value": lambda: SimpleNamespace(count=0),
    "small": lambda: torch.zeros(2, 3, dtype=torch.bfloat16).T,
    "large": lambda: torch.zeros(LARGE),
    "tuple": lambda: (torch.zeros(2), torch.zeros(LARGE)),
    "generator": lambda: torch.Generator().manual_seed(0),
    "array": lambda: np.zeros(3),
    "window": lambda: deque(maxlen=2),
    "number": lambda: 0,
}


def dicts_of(values):
    return st.dictionaries(st.sampled_from("abc"), values, min_size=1)


def containers_of(values):
    return dicts_of(values) | st.lists(values, min_size=1, max_size=3)


def build(plan):
    if isinstance(plan, dict):
        return {key: build(each) for key, each in plan.items()}
    return list(map(build, plan)) if isinstance(plan, list) else ENTRIES[plan]()


def advanced(value, updates):
    """Change `value` as a step does. Without `updates`, change only what a forward pass may."""
    match value:
        case dict():
            value.update({key: advanced(each, updates) for key, each in value.items()})
        case list() | tuple():
            return type(value)(advanced(each, updates) for each in value)
        case SimpleNamespace():
            advanced(vars(value), updates)
        case nn.Module():
            value(torch.randn(4, 3)).exp().sum().backward()
            value.calls = getattr(value, "calls", 0) + isinstance(value, Counting)
        case torch.optim.Optimizer() | torch.optim.lr_scheduler.LRScheduler() if updates:
            value.step()
        case torch.Tensor() if updates or value.numel() < LARGE:
            value += torch.randn_like(value)
        case torch.Generator():
            torch.rand(1, generator=value)
        case deque():
            value.append(sum(value) + 1)
        case int() | np.ndarray():
            value += 1
    return value


def contents(value):
    """Return a comparable copy, without the help of perdure."""
    if hasattr(value, "state_dict"):
        return contents(value.state_dict())
    match value:
        case dict():
            return {key: contents(each) for key, each in value.items()}
        case list() | tuple() | deque():
            return type(value), list(map(contents, value))
        case SimpleNamespace():
            return contents(vars(value))
        case torch.Generator():
            return contents(value.get_state())
        case torch.Tensor() | np.ndarray():
            return value.dtype, value.shape, hash(tuple(value.flatten().tolist()))
    return value


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_all_ways_to_save_restore_the_state_of_the_boundary(tmp_path):
    reports, rounds = [], itertools.count()
    checkpointer = Checkpointer(CheckpointSettings(node="n0", local=str(tmp_path / "local")), reports.append, print)

    def begin_round(resume=None):
        checkpointer.begin(RoundContext(0, 1, 7, next(rounds), resume=resume))

    def restored(plan):
        checkpointer.finish()
        (written,) = (each for each in reports if each.event is SaveEvent.WRITTEN)
        reports.clear()
        begin_round(Resume(written.save, 1, checkpoint_digest([written.digest]), durable=False, local=True))
        checkpointer.restore(fresh := build(plan))
        return contents(fresh)

    @settings(max_examples=25, deadline=None)
    @given(dicts_of(st.recursive(st.sampled_from(list(ENTRIES)), containers_of, max_leaves=5)), st.integers(1, 3))
    @example({name: name for name in ENTRIES}, 2)
    def check(plan, steps):
        state, folder = build(plan), tmp_path / f"drop-in-{next(rounds)}"
        with closing(Trainer().updates) as updates:
            for step in range(1, steps + 1):
                updates.enter(step, StepState(state))
                advanced(state, updates=True)
                updates.record_boundary()
                updates.leave_boundary()
        expected = contents(state)

        begin_round()
        checkpointer.save(steps, state)
        assert restored(plan) == expected

        checkpoint_io.async_save(state, checkpoint_id=folder).result(120)
        checkpoint_io.load(folder, fresh := build(plan))
        assert contents(fresh) == expected

        advanced(state, updates=False)
        assert updates.offer(0, has_raised=True).refusal == ""
        checkpointer.saver.rescues.write(RescueOrder(0, steps, (Tier.LOCAL,), limit_s=120), [0], updates.state_of, [0])
        assert restored(plan) == expected

    with closing(checkpointer), closing(drop_in):
        check()
