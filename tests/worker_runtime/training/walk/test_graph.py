"""Random graphs with aliases, cycles and changes: a save and a rescue restore them, or name the difference."""

import random
from collections import OrderedDict, deque
from contextlib import closing
from types import FunctionType, SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn

import perdure
from perdure import checkpoint_io
from perdure.worker_runtime.rank.rescue.step_state import StepState

from ....checkpoint_io.restore.sample_targets import saved  # noqa: F401
from ...own_loop.trainer import Trainer
from .fixtures import log  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow

NAMES = "abc"


class Slotted:
    __slots__ = tuple(NAMES)


class Partly:
    """Its state dict has only two attributes, which its `load_state_dict` replaces."""

    def __init__(self):
        self.numbers, self.tensor = [1], torch.ones(2)

    def state_dict(self):
        return {"numbers": self.numbers, "tensor": self.tensor}

    def load_state_dict(self, state):
        vars(self).update(state)


MAKERS = (
    *(SimpleNamespace, Slotted, nn.Identity, dict, OrderedDict, list, set, lambda: deque(maxlen=2)),
    *(lambda: torch.zeros(2), lambda: torch.zeros(20_000), lambda: np.zeros(2), lambda: np.zeros(10_000)),
    *(lambda: random.Random(0), lambda: list(range(300))),
)


def slots(value):
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list | deque | tuple):
        return dict(enumerate(value))
    return {name: getattr(value, name) for name in (*NAMES, "numbers", "tensor") if hasattr(value, name)}


def reachable(entries):
    found = list(entries.values())
    for value in found:
        for inner in slots(value).values():
            if not isinstance(inner, int) and not any(inner is known for known in found):
                found.append(inner)
    return found


def new_value(draw, entries):
    choice = draw.random()
    if choice < 0.2:
        return draw.randrange(5)
    if choice < 0.5:
        return draw.choice(reachable(entries))
    if choice < 0.55:
        return (draw.choice(reachable(entries)), draw.randrange(5))
    if choice < 0.56:
        return lambda: None
    return draw.choice(MAKERS)()


def change(draw, entries):
    target, name, removes = draw.choice(reachable(entries)), draw.choice(NAMES), draw.random() < 0.2
    match target:
        case torch.Tensor() | np.ndarray():
            target += 1
        case random.Random():
            target.random()
        case set():
            target ^= {draw.randrange(3)}
        case list() if len(target) > 200 or target is entries["partly"].numbers:
            target.append(draw.randrange(5))
        case list() | deque():
            target.pop() if removes and target else target.append(new_value(draw, entries))
        case dict():
            target.pop(name, None) if removes else target.update({name: new_value(draw, entries)})
        case tuple() | FunctionType():
            pass
        case _ if removes and hasattr(target, name):
            object.__delattr__(target, name)
        case _:
            object.__setattr__(target, name, new_value(draw, entries))


def build(seed):
    draw, entries = random.Random(seed), {"model": nn.Linear(1, 1), "partly": Partly()}
    for _ in range(25):
        change(draw, entries)
    return entries


def picture(entries, built):
    """Describe the graph with its aliases, and with the place of each object among those that the script refers to."""
    objects = reachable(entries)

    def number(value, among):
        return next((at for at, known in enumerate(among) if known is value), None)

    def contents(value):
        match value:
            case torch.Tensor() | np.ndarray():
                return value.shape, float(value.sum())
            case random.Random():
                return hash(value.getstate())
            case set():
                return sorted(value)
        return [
            (key, inner if isinstance(inner, int) else [number(inner, objects)]) for key, inner in slots(value).items()
        ]

    return [(type(value).__name__, number(value, built), contents(value)) for value in objects]


def start(seed, keeps_references):
    entries = build(seed)
    built = [value for value in reachable(entries) if keeps_references and not isinstance(value, tuple)]
    return entries, built, perdure.exact_state(**entries)


def train_and_resume(seed, keeps_references, save, log):
    draw = random.Random(-seed)
    entries, built, state = start(seed, keeps_references)
    for _ in range(2):  # the second checkpoint must still hold the changes that the first has restored
        with closing(Trainer().updates) as updates:
            for step in range(1, 6):
                updates.enter(step, StepState(state))
                for _ in range(3):
                    change(draw, entries)
                updates.record_boundary()
                updates.leave_boundary()
        expected = picture(entries, built)
        if draw.random() < 0.5:
            change(draw, entries)  # in the step that fails
            if updates.offer(0, has_raised=True).refusal:
                return
            state = updates.state_of(0)
        path, logged = save(state), len(log())
        entries, built, state = start(seed, keeps_references)
        checkpoint_io.load(path, state)
        if "a lambda" in log()[logged:]:
            return
        assert picture(entries, built) == expected, log()[logged:]


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@settings(max_examples=30, suppress_health_check=list(HealthCheck))
@given(seed=st.integers(0, 10**6), keeps_references=st.booleans())
def test_a_save_and_a_rescue_restore_an_equal_graph_or_name_the_difference(saved, log, seed, keeps_references):
    train_and_resume(seed, keeps_references, saved, log)
