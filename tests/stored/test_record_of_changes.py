"""`changes-1` holds `state_of()` after `train`: a record in format 1, with each kind of action and object."""

import pickle
import random
from collections import deque
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import perdure
from perdure import checkpoint_io
from perdure.worker_runtime.training.state.framework_changes import FrameworkChanges


def state_of():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2))
    model.mean, model.options, model.labels = torch.zeros(2), {"a": 1, "b": 2}, [0] * 300
    return perdure.exact_state(model=model, optimizer=torch.optim.SGD(model.parameters()))


def train(model, optimizer, **_):
    prune.l1_unstructured(model[0], "weight", 2)
    model[0].bias.requires_grad_(False).data = torch.ones(3)
    optimizer.add_param_group({"params": model.append(nn.Linear(1, 1))[1].parameters()})
    model.mean += 1
    model.options["a"] = model.options.pop("a") + 2
    model.labels[0] = 1
    model.extra = SimpleNamespace(window=deque([np.ones(1)], 2), random=random.Random(1), pair=(model.mean, model.eval))
    model.extra.itself, model.activation = model.extra, partial(nn.functional.elu, alpha=2)
    model.lost = memoryview(b"")


def picture(model, optimizer, **_):
    extra = model.extra
    tensors = {
        name: (tensor.tolist(), tensor.requires_grad) for name, tensor in model.state_dict(keep_vars=True).items()
    }
    aliases = (
        extra.itself is extra,
        extra.pair[0] is model.mean,
        optimizer.param_groups[1]["params"][0] is model[1].weight,
    )
    values = model.mean, model.options, model.labels, extra.window, extra.random.random(), model.activation
    return tensors, aliases, repr(values), extra.pair[1] == model.eval, prune.is_pruned(model)


@pytest.mark.parametrize("sample", ["changes-1", "changes-1-packed"])
def test_a_record_of_format_1_is_restored(sample):
    expected, state = state_of(), state_of()
    train(**expected)
    with pytest.warns(RuntimeWarning, match="model.lost"):
        checkpoint_io.load(Path(__file__).parent / sample, state, trust=True)
    assert picture(**state) == picture(**expected)


def test_the_modes_of_format_2_are_restored():
    model = nn.Sequential(nn.Dropout().eval(), nn.Dropout(), nn.Dropout())
    changes = perdure.exact_state(model=model)["perdure"]["changes"]
    changes.load_state_dict(pickle.loads((Path(__file__).parent / "changes-2.pickle").read_bytes()))
    assert [layer.training for layer in model] == [True, False, True]


def test_the_secrets_of_format_3_are_those_of_the_restoring_job(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "the-token-of-the-next-job")
    model = nn.Dropout()
    changes = perdure.exact_state(model=model)["perdure"]["changes"]
    changes.load_state_dict(pickle.loads((Path(__file__).parent / "changes-3.pickle").read_bytes()))
    assert model.headers == {"Authorization": "Bearer the-token-of-the-next-job", "uploads": 3}


def start_framework():
    """Return a model and a callback as they are built, and the entry of an adapter for them."""
    model = nn.Linear(1, 1)
    model.sums = torch.zeros(4)
    callback = SimpleNamespace(calls=0, folder="")
    callback.weight = nn.Parameter(torch.zeros(1, 1))
    round = SimpleNamespace(world_size=1, resume=None, supervised=False)
    changes = FrameworkChanges(round, {"model": model}, {}, length=9)
    changes.watch_others({"callback": callback})
    return model, callback, changes


def run_start_hook(callback, changes, folder):
    with changes.repeatable(is_start=True):
        callback.calls += 1
        callback.folder = folder


def test_the_entry_of_an_adapter_in_format_1_is_restored():
    """`changes-1-hooks.pickle` is from a run whose hook had the folder "first", and that counted to 5."""
    model, callback, changes = start_framework()
    changes.load_state_dict(pickle.loads((Path(__file__).parent / "changes-1-hooks.pickle").read_bytes()))
    run_start_hook(callback, changes, "second")
    changes.complete()
    assert callback.calls == 5
    assert callback.folder == "second"
    assert callback.weight.data_ptr() == model.weight.data_ptr()
    model.sums += 1
    assert model.window.tolist() == [1, 1]
