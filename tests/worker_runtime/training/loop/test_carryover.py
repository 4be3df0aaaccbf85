"""What a step reads of the gradients, and what a restore puts in their place."""

from types import SimpleNamespace
from unittest.mock import PropertyMock, patch

import torch
from torch import nn

from perdure.worker_runtime.training.loop.carryover import Carryover
from perdure.worker_runtime.training.loop.contents import StateContents


def test_the_trainer_can_free_a_restored_gradient():
    layer = nn.Linear(1024, 1024)
    contents = SimpleNamespace(parameters=lambda: {"weight": layer.weight}, optimizers={}, refresh=lambda: None)
    Carryover(contents, SimpleNamespace(applied=[])).restore({"allocated": "weight", "gradients": {}})
    assert not layer.weight.grad.any()
    layer.weight.grad.untyped_storage().resize_(0)


def test_a_step_reads_only_the_gradients_that_are_not_listed_yet():
    model = nn.ParameterList(torch.ones(1) for _ in range(100))
    optimizer = torch.optim.SGD(model.parameters())
    observer = SimpleNamespace(applied=[optimizer], kept=SimpleNamespace(optimizers=set()))
    carryover = Carryover(StateContents({"model": model, "optimizer": optimizer}), observer)
    for used in (99, 100):
        sum(model[:used]).backward()
        assert len(carryover.record()["allocated"].splitlines()) == used
    with patch.object(nn.Parameter, "grad", PropertyMock()) as read:
        carryover.record()
    assert read.call_count == 1

    observer.applied = []
    assert len(carryover.record()["gradients"]) == 100
    observer.applied = [optimizer]
    carryover.record()
    optimizer.zero_grad()
    assert carryover.record() == {"allocated": "", "gradients": {}}
