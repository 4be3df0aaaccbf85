"""All ranks get the same outcome of a roll call, and its keys do not pile up in the store."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from perdure.worker_runtime.training.loop.ranks.roll_call import RollCalls


@pytest.fixture
def store(monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(RollCalls, "_store", store)
    return store


def calls_of(rank):
    return RollCalls(SimpleNamespace(index=0, rank=rank, world_size=2, supervised=False, atomic=nullcontext))


def test_a_late_rank_learns_that_another_has_given_up(store):
    assert calls_of(0).attend("call", [3], patience_s=0) == (False, (3,))
    assert calls_of(1).attend("call", [4], patience_s=0) == (False, (3,))


def test_a_rank_cannot_give_up_once_all_have_answered(store):
    ranks = [calls_of(0), calls_of(1)]
    for number in range(50):
        ranks.reverse()
        ranks[0].answer(str(number), [number, -1])
        assert ranks[1].attend(str(number), [0, 7], patience_s=0) == (True, (number, 7))
        assert ranks[0].give_up(str(number), [0, 0]) == (True, (number, 7))
    assert store.num_keys() <= 6


def test_a_roll_call_works_without_the_method_that_torch_2_8_lacks(monkeypatch):
    monkeypatch.delattr(dist.ProcessGroup, "get_group_store", raising=False)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        calls_of(0).answer("setup", [3])
        outcome = calls_of(1).attend("setup", [5], patience_s=10)
    finally:
        dist.destroy_process_group()
    assert outcome == (True, (5,))
