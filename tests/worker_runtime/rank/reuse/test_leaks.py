"""When old models are worth a garbage collection, and when a new process."""

import copy
import gc
from types import SimpleNamespace

import pytest
import torch

from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.collectives.method_hooks import after_method
from perdure.worker_runtime.rank.reuse import leaks


@pytest.fixture
def watched(monkeypatch):
    monkeypatch.setattr(leaks, "LEAST_BYTES", 1000)
    monkeypatch.setattr(leaks, "room", lambda: SimpleNamespace(nbytes=1 << 40))
    rounds = leaks.RoundLeaks()
    rounds.watch(torch.nn.modules.module)
    with Patches() as patches:
        patches.callback(rounds.unwatch)
        patches.decorate(torch.optim.Optimizer, "add_param_group", after_method(rounds.note_optimizer))
        yield rounds


def end(watched, round, collect=lambda: pytest.fail("no collection is needed")):
    watched.end_round(round)
    return watched.find(1, collect)


def test_freed_models_and_a_variable_that_each_round_overwrites_need_no_collection(watched):
    for round in range(5):
        torch.nn.Linear(64, 64)
        _overwritten = torch.nn.Linear(64, 64)
        assert not end(watched, round)


def test_a_cached_model_beside_small_leftovers_is_no_growth(watched):
    kept = [torch.nn.Linear(64, 64)]
    for round in range(5):
        kept += [torch.nn.Linear(1, 1), torch.nn.LazyLinear(3), torch.nn.Linear(64, 64, device="meta")]
        assert not end(watched, round)


def test_one_old_copy_is_a_leak_if_the_next_round_might_not_fit(watched, monkeypatch):
    kept = torch.nn.Linear(64, 64)
    monkeypatch.setattr(leaks, "room", lambda: SimpleNamespace(nbytes=2 * kept.weight.nbytes))
    assert end(watched, 0, gc.collect).startswith("it keeps an earlier round's model alive")


def test_copied_models_are_found_through_their_optimizers(watched):
    watched.unwatch()
    model, kept = torch.nn.Linear(64, 64), []
    for round in range(2):
        kept.append(torch.optim.SGD(copy.deepcopy(model).parameters()))
        reason = end(watched, round, lambda: None)
    assert "the models of 2 earlier rounds" in reason


def test_models_in_cycles_are_collected_rarely(watched):
    garbage, collected = [], []
    for round in range(10):
        garbage.append(torch.nn.Linear(64, 64))
        assert not end(watched, round, lambda round=round: (garbage.clear(), collected.append(round)))
    assert collected == [1, 5, 9]
