"""`changes-1` holds `state_of()` after `train`: a record in format 1, with each kind of action and object."""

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
    model.lost = iter(())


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


def test_a_record_of_format_1_is_restored():
    expected, state = state_of(), state_of()
    train(**expected)
    with pytest.warns(RuntimeWarning, match="model.lost"):
        checkpoint_io.load(Path(__file__).parent / "changes-1", state, trust=True)
    assert picture(**state) == picture(**expected)
