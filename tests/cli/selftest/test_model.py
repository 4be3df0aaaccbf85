"""The bits of the self-test's training do not depend on the order in which a collective adds the gradients."""

import torch

from perdure.worker_runtime.selftest.model import Layer


def test_exactly_one_rank_contributes_to_each_element_of_a_gradient(monkeypatch):
    layer = Layer(8, 8, bias=False)
    contributions = torch.zeros(8, 8)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 3)
    for rank in range(3):
        monkeypatch.setattr(torch.distributed, "get_rank", lambda rank=rank: rank)
        layer.zero_grad()
        layer(torch.rand(32, 8)).sum().backward()
        contributions += layer.weight.grad != 0
    assert contributions.unique().tolist() == [1]
