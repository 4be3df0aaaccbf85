"""The warnings about configurations whose first fault would end the job."""

import sys
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.checkpoints.stage import warn_of_unloadable_state
from perdure.integrations.megatron.lm.checkpointing import MegatronLM

FIRST_ROUND = SimpleNamespace(rank=0, index=0)


@pytest.fixture
def warned(monkeypatch):
    lines = []
    monkeypatch.setattr("perdure.integrations.megatron.settings.report_warning", lines.append)
    return lines


@pytest.mark.parametrize(
    ("fp8", "recipe", "is_allowed", "count"),
    [
        ("e4m3", "delayed", False, 1),
        ("e4m3", "delayed", True, 0),
        ("e4m3", "mxfp8", False, 0),
        (None, "delayed", False, 0),
    ],
)
def test_delayed_scaling_needs_consent(monkeypatch, warned, fp8, recipe, is_allowed, count):
    engine = SimpleNamespace(unsafe_pickle_extra_state_enabled=lambda: is_allowed)
    monkeypatch.setitem(sys.modules, "transformer_engine.pytorch._extra_state", engine)
    warn_of_unloadable_state(FIRST_ROUND, SimpleNamespace(fp8=fp8, fp8_recipe=recipe))
    assert ["NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE=1" in line for line in warned] == [True] * count


def test_a_url_cannot_be_resumed_with_options_for_the_first_load(warned):
    checkpoint = SimpleNamespace(save="msc://bucket/run", non_persistent_ckpt_type=None)
    MegatronLM(FIRST_ROUND, SimpleNamespace(checkpoint=checkpoint), None).checkpoints_at_urls(
        Origin({"finetune": True})
    )
    (line,) = warned
    assert "finetune = True" in line
