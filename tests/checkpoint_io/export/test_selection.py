"""Which entry of a checkpoint is exported, and under which names."""

import pytest
import torch

from perdure.checkpoint_io.export.selection import Contents, ExportError, select
from perdure.checkpoint_io.state.flatten import flatten

W = torch.zeros(1)
OPTIMIZER = {"state": {0: {"exp_avg": W}}, "param_groups": [{"lr": 0.1}]}
NET = {"a.weight": W, "b.weight": W}
ENGINE = {"deepspeed_engine_v1": "", "module": NET, "optimizer": {"fp32_flat_groups": [W]}}


def names(state, entry=None):
    flat = flatten(state)
    paths = ({name: flat.paths[name] for name in each} for each in (flat.tensors, flat.values))
    return list(select(Contents(*paths, set()), entry).names.values())


@pytest.mark.parametrize(
    "state",
    [
        NET,
        {"model": NET, "ema": {"other": W}, "rng": W},
        {"net": NET, "opt": OPTIMIZER, "perdure": {"modules": {"buffer": W}}},
        {"app": {"model": NET, "optim": OPTIMIZER, "ema": {"other": W}}},
        {"model": {"model": NET, "optimizer": OPTIMIZER}},
        {"tensors": {"value": {"state_dict": NET, "optimizer_states": [OPTIMIZER]}}, "trainer": {"best": W}},
        {**NET, "optimizer": {"state.a.weight.exp_avg": W, "param_groups.a.weight.lr": 0.1}},
        {"engine": ENGINE},
        {"model": ENGINE, "ema": {"other": W}},
        {"model": {f"module._orig_mod.module.{name}": W for name in NET}},
        {"model": {"_orig_mod.a._checkpoint_wrapped_module.weight": W, "_orig_mod.b._fsdp_wrapped_module.weight": W}},
        {"model": {"a": {"module.weight": W}, "b": {"weight": W}}},
        {"model": {"a.module.weight": W, "b.weight": W}, "perdure": {"buckets": {"model/a": {"layout": 1}}}},
    ],
)
def test_the_model_is_found_and_unwrapped(state):
    assert names(state) == list(NET)


def test_a_layer_that_is_called_module_keeps_its_name():
    own = {"module.weight": W, "head.module.weight": W}
    assert names({"model": own}) == list(own)


def test_an_entry_is_any_prefix_of_the_names():
    state = {"model": {"x": W}, "ema": {"n_averaged": W, "module.a.weight": W}, "top": W}
    assert (names(state, "ema.module"), names(state, ".")) == (["a.weight"], ["top"])


@pytest.mark.parametrize(("entry", "problem"), [(None, "which entry is the model"), ("gen", "no tensors in 'gen'")])
def test_a_refusal_lists_the_entries(entry, problem):
    with pytest.raises(ExportError, match=f'{problem}; pass --entry with one of "generator", "critic"$'):
        names({"generator": NET, "critic": NET, "optimizer": OPTIMIZER}, entry)
