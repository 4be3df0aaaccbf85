"""What the next round undoes in the objects that have outlived a round."""

import torch
from torch import nn

from perdure.worker_runtime.training.state.changes import Changes
from perdure.worker_runtime.training.walk.survivors import undo

from .fixtures import log  # noqa: F401
from .trainers import LazySetup

# ruff: noqa: F811


def test_a_lazy_set_up_stays_whole(log):
    layer = LazySetup()
    layer.count = 0
    changes = Changes({"model": layer})
    output = layer(torch.ones(1))
    layer.count += 1
    changes.state_dict()
    undo(changes.undos())
    assert (layer(torch.ones(1)), layer.count) == (output, 0)


def test_a_list_that_the_next_set_up_has_filled_stays():
    model = nn.Module()
    model.refilled, model.left = [1], [1]
    changes = Changes({"model": model})
    model.refilled.append(2)
    model.left.append(2)
    undos = changes.undos()
    model.refilled[:] = [3]
    undo(undos)
    assert (model.refilled, model.left) == ([3], [1])
