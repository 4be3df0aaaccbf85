"""Pending gradients are found even if nearly all their elements are zero."""

import torch

from perdure.worker_runtime.rank.rescue.watching import are_zero


def test_one_row_of_an_embedding_counts():
    embedding = torch.nn.Embedding(10_000, 2)
    embedding(torch.tensor(1)).sum().backward()
    assert not are_zero([embedding.weight.grad])
    assert are_zero([embedding.weight.grad.zero_()])
