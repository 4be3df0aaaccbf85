"""A step compares little of a large model, and the scan at a fault finds what that has missed."""

import pickle
import tracemalloc
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

from perdure.checkpoint_io.state.objects.process import Locality
from perdure.worker_runtime.training.state.changes import Changes
from perdure.worker_runtime.training.walk import contents
from perdure.worker_runtime.training.walk.tracker import Tracker

from .snapshots import python_calls, settled, snapshot


def build(layers=100):
    """Return a model with so many layers that none is among the outermost nodes."""
    model = nn.Sequential(*(nn.Linear(1, 1) for _ in range(layers)))
    for layer in model:
        layer.rate = 0.0
        layer.total = torch.zeros(1)
        layer.register_buffer("counts", torch.zeros(4), persistent=False)
    return model


def picture(model):
    return [
        (layer.rate, layer.training, layer.bias.requires_grad, layer.total.item(), layer.counts.tolist())
        for layer in model
    ]


def restored(entry, model):
    Changes({"model": model}).load_state_dict(entry)
    return picture(model)


CHANGES = {
    "attribute": lambda layer: setattr(layer, "rate", layer.rate + 1),
    "mode": lambda layer: layer.eval(),
    "tensor": lambda layer: layer.total.add_(1),
    "buffer": lambda layer: layer.counts.data.add_(1),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_first_change_of_a_layer_prevents_rescues_until_a_checkpoint_has_found_it(name):
    changes = settled(model=(model := build()))
    CHANGES[name](model[7])
    snapshot(changes)
    assert "model.7" in changes.find_obstacle()
    assert restored(changes.state_dict(), build()) == picture(model)
    assert "model.7" in changes.find_obstacle()  # the snapshot still lacks it
    CHANGES[name](model[7])
    assert restored(snapshot(changes), build()) == picture(model)
    assert changes.find_obstacle() is None


def test_a_frozen_layer_is_recorded_and_the_flags_of_the_interrupted_step_cost_no_rescue():
    changes = settled(model=(model := build()))
    model[7].requires_grad_(False)
    assert restored(snapshot(changes), build()) == picture(model)
    model.requires_grad_(False)
    assert changes.find_obstacle() is None


def test_a_new_hook_of_a_layer_prevents_the_rescue():
    changes = settled(model=(model := build()))
    model[7].register_forward_hook(print)
    snapshot(changes)
    assert "model.7" in changes.find_obstacle()


def test_a_first_change_of_an_outer_object_leads_to_a_full_scan():
    changes = settled(model=(model := build()))
    model.is_frozen = True
    model.requires_grad_(False)
    assert restored(snapshot(changes), build()) == picture(model)
    assert changes.find_obstacle() is None


@pytest.mark.parametrize("mode", [False, True])
def test_the_mode_of_the_boundary_is_recorded_and_that_of_the_interrupted_step_costs_no_rescue(mode):
    changes = settled(model=(model := build().train(not mode)))
    model.train(mode)
    for _ in range(2):
        assert restored(snapshot(changes), build().train(not mode)) == picture(model)
    model.train(not mode)
    assert changes.find_obstacle() is None


def test_a_step_costs_the_same_for_any_number_of_layers_that_were_built_in_evaluation_mode():
    def cost(layers):
        changes = settled(model=(model := build(layers).eval()))
        model.train()
        size = len(pickle.dumps(snapshot(changes)))
        return python_calls(changes), size

    few_calls, few_bytes = cost(40)
    calls, size = cost(140)
    assert calls == few_calls
    assert size - few_bytes < 5 * 100


def test_a_buffer_that_each_step_resets_is_not_read_and_costs_no_rescue():
    changes = settled(model=(model := build()))
    model[7].counts.add_(1).zero_()
    with patch.object(torch.Tensor, "cpu", side_effect=AssertionError("waits for the device")):
        snapshot(changes)
    model[7].counts.add_(1)
    assert changes.find_obstacle() is None


def test_a_step_does_not_sample_a_buffer_whose_memory_was_freed():
    changes = settled(model=(model := build()))
    model[7].counts.untyped_storage().resize_(0)
    assert snapshot(changes)["tensors"] == {}


def test_a_large_array_is_never_copied_and_a_step_does_not_hash_it():
    model = nn.Identity()
    model.constant = np.zeros(1 << 20)
    model.ring = np.zeros(1 << 20)
    changes = settled(model=model)
    model.ring[0] = 1
    tracemalloc.start()
    try:
        changes.state_dict()
        with patch.object(contents, "xxh3_64_intdigest", side_effect=AssertionError("hashes it")):
            (tensor,) = snapshot(changes)["tensors"].values()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < model.ring.nbytes / 2
    assert tensor.data_ptr() == model.ring.ctypes.data


def test_a_full_scan_makes_no_call_for_an_empty_container_but_finds_its_first_entry():
    model = nn.Sequential(*(nn.Identity() for _ in range(100)))
    tracker = Tracker(Locality())
    tracker.watch({"model": model})
    assert tracker.scan() == {}
    with patch.object(tracker, "_is_untouched", wraps=tracker._is_untouched) as spy:
        assert tracker.scan() == {}
    assert spy.call_count < 2 * len(model)
    model[7].register_forward_hook(lambda *_: None)
    model[8].register_buffer("counts", torch.zeros(1), persistent=False)
    paths = {node.path for node in tracker.scan()}
    assert paths == {"model.7._forward_hooks", "model.8._buffers", "model.8._non_persistent_buffers_set"}
