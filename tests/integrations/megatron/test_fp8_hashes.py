"""Which differences in the state of FP8's delayed scaling a rank reports after a resume."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from perdure.integrations.megatron.checkpoints import fp8_state
from perdure.protocol.patching.patches import Patches

from ...mentions import Mentions

DELAYED = SimpleNamespace(fp8="hybrid", fp8_recipe="delayed")


def scaling(columns, rows, *, is_used=True):
    history = torch.zeros(rows, columns)
    if not is_used:
        return SimpleNamespace(scale=torch.ones(columns), amax_history=history)
    history[1:] = torch.arange(1.0, columns + 1)
    return SimpleNamespace(scale=torch.arange(2.0, columns + 2), amax_history=history)


def trained(rows=4):
    """Return attention, whose state is unused, a linear layer and one with two experts."""
    model = torch.nn.Sequential(*(torch.nn.Identity() for _ in range(3)))
    for layer, products in zip(model, (3, 1, 2), strict=True):
        sizes = {"scaling_fwd": 3 * products, "scaling_bwd": 2 * products}
        layer.fp8_meta = {name: scaling(size, rows, is_used=layer is not model[0]) for name, size in sizes.items()}
    forward(model[2]).amax_history[0, 1::3] = 0.5
    return model


def forward(layer):
    return layer.fp8_meta["scaling_fwd"]


@pytest.fixture
def resume(monkeypatch):
    """Return a function that saves one model, begins two steps with another, and returns the calls of the check."""

    def run(saved, restored, options=DELAYED, later_options=None):
        check = mock.Mock(resumed_step=4, saved_state={})
        check.note_state = lambda step, hashes: check.saved_state.update(hashes)
        monkeypatch.setattr(fp8_state, "current_check", lambda: check)
        monkeypatch.setattr(fp8_state, "distributed", SimpleNamespace(get_world_size=lambda: 2))
        if saved is not None:
            fp8_state.note_fp8_state(4, [saved], options)
        loop = SimpleNamespace(train_step=lambda forward_step, data, model: None)
        with Patches() as patches:
            fp8_state.check_before_first_step(loop, patches, SimpleNamespace(model=later_options or options))
            loop.train_step(None, None, [restored])
            loop.train_step(None, None, [torch.nn.Identity()])
        return [(name, *args) for name, args, _ in check.method_calls]

    return run


def drop_all(model):
    for layer in model:
        layer.fp8_meta = {}


def swap_experts(model):
    forward(model[2]).scale = forward(model[2]).scale.roll(3)


@pytest.mark.parametrize(
    ("change", "lost"),
    [
        (drop_all, "FP8 scales and amax histories"),
        (swap_experts, "FP8 scales"),
        (lambda model: model[1].fp8_meta["scaling_bwd"].scale.fill_(1), "FP8 scales"),
        (lambda model: forward(model[2]).amax_history[3, 5].zero_(), "FP8 amax histories"),
    ],
)
def test_any_lost_scale_or_amax_is_reported(resume, change, lost):
    restored = trained()
    change(restored)
    assert resume(trained(), restored) == [("note_other_state", lost)]


@pytest.mark.parametrize("rows", [1, 4])
def test_a_load_may_omit_unused_state_and_compute_the_weights_amaxes_again(resume, rows):
    restored = trained(rows)
    restored[0].fp8_meta = {}
    forward(restored[2]).amax_history[0, 1::3] = 0.75
    assert resume(trained(rows), restored) == []
    assert forward(restored[2]).amax_history[0, 1] == 0.75


@pytest.mark.parametrize(("column", "amax"), [(0, 3.0), (1, 0.0)])
def test_other_pending_amaxes_leave_the_resume_unconfirmed(resume, column, amax):
    restored = trained()
    forward(restored[2]).amax_history[0, column] = amax
    assert resume(trained(), restored) == [("note_unconfirmed", Mentions("evaluation"))]


def test_without_a_record_for_the_same_layers_the_resume_is_unconfirmed(resume):
    unconfirmed = [("note_unconfirmed", Mentions("no record"))]
    assert resume(None, torch.nn.Identity()) == unconfirmed
    stages = SimpleNamespace(**vars(DELAYED), pipeline_model_parallel_size=2)
    assert resume(trained(), trained()[:2], later_options=stages) == unconfirmed


@pytest.mark.parametrize(("fp8", "recipe"), [(None, "delayed"), ("e4m3", "tensorwise"), ("e4m3", "mxfp8")])
def test_other_recipes_have_nothing_to_compare(resume, fp8, recipe):
    layer = torch.nn.Identity()
    layer.fp8_meta = {"scaling_fwd": SimpleNamespace(), "recipe": recipe}
    assert resume(layer, layer, SimpleNamespace(fp8=fp8, fp8_recipe=recipe)) == []
