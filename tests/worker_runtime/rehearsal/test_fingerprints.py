"""A fingerprint shows each change of a script's objects, in the right group."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from perdure.worker_runtime.rehearsal.fingerprints import MAX_NODES, Fingerprinter


def fingerprint(state=None, **variables):
    reader = Fingerprinter(lambda kind: kind.__module__ == __name__)
    reader.add_state("given", state)
    for name, value in variables.items():
        reader.add_variable(name, value)
    return reader.result


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: torch.nn.BatchNorm1d(2), lambda model: model(torch.ones(2, 2))),
        (lambda: torch.optim.SGD([torch.ones(1)]), lambda optimizer: optimizer.param_groups[0].update(lr=1)),
        (lambda: SimpleNamespace(shadow={"a": torch.ones(9)}), lambda average: average.shadow["a"].data.add_(1)),
        (lambda: [np.zeros(9)], lambda arrays: arrays[0].fill(1)),
        (torch.Generator, lambda generator: torch.rand(1, generator=generator)),
        *((kind, kind.random) for kind in (random.Random, np.random.RandomState)),
        (np.random.default_rng, np.random.Generator.random),
    ],
)
def test_a_change_shows_inside_and_outside_the_state(make, change):
    value = make()
    inside, outside = fingerprint(value, alias=value), fingerprint(hidden=value)
    assert inside.outside == {}
    assert fingerprint(hidden=value) == outside
    change(value)
    assert fingerprint(value).state != inside.state
    assert fingerprint(hidden=value).outside != outside.outside


def test_private_attributes_and_stateful_objects_of_libraries_are_read():
    model = type("Model", (torch.nn.Module,), {})()
    average = type("Average", (), {"__module__": "library", "state_dict": None, "load_state_dict": None})()
    model._center, average.shadow = torch.ones(9), [torch.ones(9)]
    assert fingerprint(model, average=average).outside.keys() == {"given._center", "average.shadow.0"}


def test_a_dataset_is_read_only_in_part():
    rows = [list(range(300)) for _ in range(300)]
    rows.insert(0, rows)
    assert 0 < len(fingerprint(rows=rows).values) <= MAX_NODES


def test_a_list_of_numbers_has_the_same_entries_whether_or_not_it_is_shared():
    """SequentialLR shares `_last_lr` with its active scheduler, and a restore may give each its own list."""
    rates = [0.1]
    assert fingerprint({"a": rates, "b": rates}).state == fingerprint({"a": [0.1], "b": [0.1]}).state
    assert not fingerprint({"a": rates}, alias=rates).values


def test_only_weights_and_the_tensors_of_optimizers_count_as_trained():
    model, free = torch.nn.Linear(2, 1, bias=False), torch.ones(1, requires_grad=True)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    model.weight.grad = torch.ones(1, 2)
    optimizer.step()
    state = {"model": model, "free": free, "optimizer": optimizer, "clocks": [torch.ones(9), np.ones(9), 1.0]}
    expected = {"given.model.weight", "given.free", "given.optimizer.state.0.momentum_buffer"}
    assert fingerprint(state).trained == expected


def test_a_wrapper_whose_state_dict_fails_is_accepted():
    class Wrapper:
        load_state_dict = None

        def state_dict(self):
            return self.wrapped.state_dict()

    assert fingerprint({"wrapper": Wrapper(), "count": 1}).state == {"given.count": "1"}
