"""The rollback of a script's variables after a warm-up."""

import argparse
import collections
import functools
import gzip
import io
import itertools
import random
import sys
import types

import numpy as np
import pytest
import tokenizers
import torch

from perdure.worker_runtime.rank.warm_up.variables import CannotRollBack, Variables


@pytest.fixture(autouse=True)
def _only_the_arguments(monkeypatch):
    """pytest's process has the modules of all tests, which would count as the user's."""
    monkeypatch.setattr("perdure.worker_runtime.rank.setup_changes.own_code.OwnCode.modules", lambda self: [])


def record(*values):
    return Variables(functools.partial(print, *values))


def test_containers_attributes_closures_caches_and_generators_are_rolled_back():
    calls = 0

    @functools.cache
    def count():
        nonlocal calls
        calls += 1
        return calls

    samples = [{"tokens": [index]} for index in range(2000)]
    options = argparse.Namespace(lr=1.0, seen=set(), order=collections.OrderedDict(a=1, b=2))
    generator = random.Random(0)
    variables = record(samples, options, generator, count)

    samples[1234]["tokens"].append(0)
    options.lr *= 2
    options.rank = 1
    options.seen.add(1)
    options.order.move_to_end("a")
    generator.random()
    count()
    variables.roll_back()

    assert samples[1234] == {"tokens": [1234]}
    assert vars(options) == {"lr": 1.0, "seen": set(), "order": collections.OrderedDict(a=1, b=2)}
    assert generator.random() == random.Random(0).random()
    assert (calls, count.cache_info().currsize) == (0, 0)


@pytest.mark.parametrize(
    ("create", "change"),
    [
        (lambda: torch.nn.Linear(1, 1), lambda model: torch.nn.init.ones_(model.weight)),
        (lambda: np.zeros(100_000), lambda array: array.put(12_345, 1)),
        (lambda: iter([1, 2]), next),
        (lambda: (number for number in range(3)), next),
        (itertools.count, next),
        (lambda: torch.nn.Linear(1, 1), lambda model: model.weight.data.add_(1)),
        (lambda: torch.zeros(100_000), lambda tensor: tensor.data[12_345].add_(1)),
        (lambda: io.TextIOWrapper(io.BytesIO(b"1\n2\n")), next),
        (lambda: gzip.GzipFile(mode="w", fileobj=io.BytesIO()), lambda log: log.write(b"loss")),
        (lambda: tokenizers.Tokenizer(tokenizers.models.BPE()), lambda tokenizer: tokenizer.add_tokens(["<pad>"])),
    ],
    ids=["model", "array", "iterator", "generator", "count", "weight", "element", "lines", "gzip", "tokenizer"],
)
def test_a_change_that_cannot_be_undone_is_refused(create, change):
    value = create()
    record(value).roll_back()
    variables = record(types.SimpleNamespace(value=value))
    change(value)
    with pytest.raises(CannotRollBack, match="exists outside"):
        variables.roll_back()


def test_a_hook_that_stays_in_a_library_is_refused():
    variables = Variables(functools.partial(record))
    variables.roll_back()
    hook = torch.nn.modules.module.register_module_forward_hook(lambda *_: None)
    with hook, pytest.raises(CannotRollBack, match="_global_forward_hooks"):
        variables.roll_back()


def test_a_module_that_cannot_be_imported_again_is_refused(tmp_path, monkeypatch):
    variables = record()
    (tmp_path / "registers.py").write_text("raise KeyError('registered twice')")
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules["registers"] = types.ModuleType("registers")
    monkeypatch.setattr(variables._own, "modules", lambda: [("registers", None)])
    with pytest.raises(CannotRollBack, match="registered twice"):
        variables.roll_back()
