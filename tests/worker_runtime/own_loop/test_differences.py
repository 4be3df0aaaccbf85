"""Comparing a state with itself finds no change."""

from collections import deque

import torch

from perdure.worker_runtime.own_loop.differences import hashes_of
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots


def test_a_hash_depends_on_the_contents_of_a_tensor_and_not_on_its_address():
    state = {"noise": torch.Generator().manual_seed(1), "recent": deque([torch.ones(2)])}
    found = []
    ballast = []
    for _ in range(5):
        found.append(hashes_of(state, Snapshots()))
        ballast += [state["noise"].get_state() for _ in range(20)]  # takes the addresses that were just freed
    assert found == [found[0]] * 5
    torch.rand(1, generator=state["noise"])
    assert hashes_of(state, Snapshots())["noise"] != found[0]["noise"]
