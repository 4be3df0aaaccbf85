"""The warnings about configurations whose first fault would end the job, or may allow no rescue."""

import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from perdure.integrations.megatron.checkpoints.origin import Origin
from perdure.integrations.megatron.checkpoints.round_setup import RoundCheckpoints, warn_of_unloadable_state
from perdure.integrations.megatron.lm.checkpointing import MegatronLM

from ...mentions import Mentions

FIRST_ROUND = SimpleNamespace(rank=0, index=0)


@pytest.fixture
def warned(monkeypatch):
    lines = []
    monkeypatch.setattr("perdure.integrations.megatron.settings.report_warning", lines.append)
    return lines


@pytest.mark.parametrize(
    ("fp8", "recipe", "value", "count"),
    [
        ("e4m3", "delayed", "0", 1),
        ("e4m3", "delayed", "1", 0),
        ("e4m3", "delayed", None, 0),
        ("e4m3", "mxfp8", "0", 0),
        (None, "delayed", "0", 0),
    ],
)
def test_the_user_can_forbid_the_pickles_of_delayed_scaling(monkeypatch, warned, fp8, recipe, value, count):
    variable = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
    monkeypatch.delenv(variable, raising=False)
    if value is not None:
        monkeypatch.setenv(variable, value)
    engine = SimpleNamespace(unsafe_pickle_extra_state_enabled=lambda: value == "1")
    monkeypatch.setitem(sys.modules, "transformer_engine.pytorch._extra_state", engine)
    warn_of_unloadable_state(FIRST_ROUND, SimpleNamespace(fp8=fp8, fp8_recipe=recipe))
    assert warned == [Mentions(f"unset {variable}")] * count


@pytest.mark.parametrize(
    ("change", "count"),
    [
        ({}, 1),
        ({"fp8_param": False}, 0),
        ({"moe_grouped_gemm": False}, 0),
        ({"num_moe_experts": None}, 0),
        ({"expert_model_parallel_size": 4}, 0),
        ({"fp8_recipe": "mxfp8"}, 0),
    ],
)
def test_delayed_scaling_cannot_load_the_fp8_weights_of_grouped_experts(warned, change, count):
    precision = {"fp8": "hybrid", "fp8_recipe": "delayed", "fp8_param": True}
    experts = {"moe_grouped_gemm": True, "num_moe_experts": 4, "expert_model_parallel_size": 2}
    warn_of_unloadable_state(FIRST_ROUND, SimpleNamespace(**precision | experts | change))
    assert ["fp8_param_gather" in line for line in warned] == [True] * count


def test_a_url_cannot_be_resumed_with_options_for_the_first_load(warned):
    checkpoint = SimpleNamespace(save="msc://bucket/run", non_persistent_ckpt_type=None)
    MegatronLM(FIRST_ROUND, SimpleNamespace(checkpoint=checkpoint), None).checkpoints_at_urls(
        Origin({"finetune": True})
    )
    (line,) = warned
    assert "finetune = True" in line


FLEX = {"num_moe_experts": 8, "moe_token_dispatcher_type": "flex"}


@pytest.mark.parametrize(
    ("model", "names"),
    [
        ({"tp_comm_overlap": True}, ["tp_comm_overlap"]),
        (FLEX | {"moe_flex_dispatcher_backend": "deepepv2", "tp_comm_overlap": True}, ["TP overlap", "DeepEP"]),
        (FLEX | {"moe_flex_dispatcher_backend": "hybridep"}, ["HybridEP"]),
        (FLEX | {"moe_flex_dispatcher_backend": "future"}, ["future"]),
        (FLEX | {"moe_megakernel_backend": "mok"}, ["mok"]),
        ({"num_experts": 8, "moe_token_dispatcher_type": "flex", "moe_enable_deepep": True}, ["DeepEP"]),
        (FLEX | {"moe_token_dispatcher_type": "alltoall", "moe_flex_dispatcher_backend": "deepep"}, []),
        (FLEX | {"num_moe_experts": None, "tp_comm_overlap": False}, []),
    ],
)
def test_the_risk_names_the_features_whose_kernels_no_abort_releases(monkeypatch, model, names):
    risk = mock.Mock()
    monkeypatch.setattr("perdure.integrations.megatron.checkpoints.round_setup.risk_of", lambda round: risk)
    monkeypatch.setattr("perdure.integrations.megatron.checkpoints.round_setup.note_load", mock.Mock())
    framework = mock.Mock(**{"config.model": SimpleNamespace(**model)})
    RoundCheckpoints(mock.Mock(), framework, mock.Mock(chosen=None), mock.Mock(), None, None, mock.Mock()).finish_load()
    risk.note_blocking_features.assert_called_once_with(tuple(map(Mentions, names)))
