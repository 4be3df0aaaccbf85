"""A model that an earlier round has trained is recognized by any of its parameters."""

import pytest
import torch

from perdure.worker_runtime.training.boundary.reuse import InitialWeights


def test_unused_heads_do_not_hide_a_trained_layer():
    model = torch.nn.Sequential(*(torch.nn.Linear(1, 1) for _ in range(10)))
    initial = InitialWeights()
    initial.check(model)
    model[0].bias.data.add_(1)
    with pytest.raises(ValueError, match=r"'0\.bias' still has the updates"):
        initial.check(model)
