"""`entries-1` holds `state_of(1)`: a plain object, tensor subclasses, hidden module state and initial values."""

import types
from pathlib import Path

import torch
from torch.testing._internal.two_tensor import TwoTensor

from perdure import checkpoint_io
from perdure.checkpoint_io.state.options import INITIAL, InitialValues, possible_options
from perdure.worker_runtime.training.migrations import ReleasedModules


def state_of(step):
    model = torch.nn.Linear(1, 1)
    model.register_buffer("count", torch.zeros(1), persistent=False)
    helper = types.SimpleNamespace(model=model, pair=None, steps=10)
    state = {"model": model, "helper": helper, "modules": ReleasedModules({"model": model}), INITIAL: InitialValues()}
    if step:
        state[INITIAL].keep_options(dict(possible_options(state)), same_job=True)
        model.count += step
        helper.pair = TwoTensor(torch.ones(1), torch.full((1,), 2.0))
    return state


def test_the_first_format_of_each_entry_is_restored():
    state = state_of(0)
    helper = state["helper"]
    helper.steps = 20
    options = dict(possible_options(state))
    checkpoint_io.load(Path(__file__).parent / "entries-1", state, trust=True)
    state[INITIAL].keep_options(options, same_job=False)
    assert (helper.pair.a, helper.pair.b, helper.model.count, helper.steps) == (1, 2, 1, 20)
