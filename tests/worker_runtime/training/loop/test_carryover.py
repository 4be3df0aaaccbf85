"""The zeros that replace a restored parameter's gradient are an ordinary tensor."""

from types import SimpleNamespace

from torch import nn

from perdure.worker_runtime.training.loop.carryover import Carryover


def test_the_trainer_can_free_a_restored_gradient():
    layer = nn.Linear(1024, 1024)
    contents = SimpleNamespace(parameters=lambda: {"weight": layer.weight}, optimizers={}, refresh=lambda: None)
    Carryover(contents, SimpleNamespace(applied=[])).restore({"allocated": "weight", "gradients": {}})
    assert not layer.weight.grad.any()
    layer.weight.grad.untyped_storage().resize_(0)
