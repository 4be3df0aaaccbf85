"""The zeros that replace a restored parameter's gradient take no memory until they are used."""

import resource

import torch
from torch import nn

from perdure.integrations.loop.carryover import _zeros_like


def test_a_large_zero_gradient_is_untouched_and_accumulates_like_any_other():
    parameter = nn.Parameter(torch.ones(4096, 4096))
    faults = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    parameter.grad = _zeros_like(parameter)
    assert resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - faults < 1000
    address = parameter.grad.data_ptr()
    parameter.sum().backward()
    assert parameter.grad.data_ptr() == address
    assert parameter.grad.equal(parameter.detach())
    assert not parameter.grad.detach_().zero_().any()
