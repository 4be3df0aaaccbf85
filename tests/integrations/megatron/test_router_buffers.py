"""Checkpoints of adapters keep the routers' buffers that training changes, and those without them still load."""

import sys
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.bridge.router_buffers import DIST_CHECKPOINTING, FILTER, RouterBuffers
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate
from perdure.integrations.megatron.checkpoints.perdure_writer.version_checks import CHECKPOINTING
from perdure.protocol.patching.patches import Patches

from ...suites import in_release
from .jobs import BRIDGES, MOE, ONE_STAGE, options, reports, resumed_from, weights
from .writer_jobs import SCRIPT, run

BIASED = {"moe_router_score_function": "sigmoid", "moe_router_enable_expert_bias": True}
QUANTILES = {"moe_router_load_balancing_type": "quantile_balancing", "moe_aux_loss_coeff": 0.0}
ADAPTER = "linear.adapter.weight"
BUFFERS = ["router.expert_bias", "router.qb_beta", "router.qb_bin_bounds"]
EXTRA_STATES = ["linear._extra_state", "linear.adapter._extra_state", "experts._extra_state1"]
SCALES = ["linear.to_wrap._extra_state", "experts._extra_state1"]


@pytest.fixture
def bridge(monkeypatch):
    """Yield stand-ins for Bridge 0.6's filter and for Megatron's load, whose checkpoint is a list of names."""

    def only_adapters(state_dict, peft):
        return {chunk: {ADAPTER: entries[ADAPTER]} for chunk, entries in state_dict.items()}

    def filtered():
        entries = {name: SimpleNamespace(key=name) for name in (ADAPTER, "router.weight", *BUFFERS, *EXTRA_STATES)}
        return getattr(checkpointing, FILTER)({"model0": entries, "model1": dict(entries)}, None)

    checkpointing = SimpleNamespace(**{FILTER: only_adapters})
    core = SimpleNamespace(load=lambda state, checkpoint: list(state["model1"]), load_tensors_metadata=set)
    monkeypatch.setitem(sys.modules, CHECKPOINTING, checkpointing)
    monkeypatch.setitem(sys.modules, DIST_CHECKPOINTING, core)
    buffers = RouterBuffers()
    config = SimpleNamespace(model=None)
    with Patches() as patches:
        buffers.connect(patches, config)
        yield SimpleNamespace(buffers=buffers, filtered=filtered, core=core, config=config)


@pytest.mark.parametrize("saved", [[], BUFFERS[:1], BUFFERS])
def test_megatron_loads_the_buffers_that_a_checkpoint_has(bridge, saved):
    assert bridge.core.load(bridge.filtered(), [ADAPTER, *saved]) == [ADAPTER, *saved]


def test_a_base_model_must_still_have_its_buffers(bridge):
    bridge.filtered()
    whole = {"model1": {name: SimpleNamespace(key=name) for name in BUFFERS}}
    assert bridge.core.load(whole, []) == BUFFERS


@pytest.mark.parametrize(("origin", "asked"), [(None, []), (Origin(), []), (Origin(has_router_buffers=True), BUFFERS)])
def test_perdure_restores_the_buffers_that_the_origin_promises(bridge, origin, asked):
    with bridge.buffers.resuming_from(ResumeCandidate(4, origin)):
        assert list(bridge.filtered()["model0"]) == [ADAPTER, *asked]
    assert list(bridge.filtered()["model0"]) == [ADAPTER, *BUFFERS], "the next save has them"


@pytest.mark.parametrize(
    ("model", "is_saved", "asked"),
    [
        ({}, True, SCALES),
        ({}, False, []),
        ({"fp8_recipe": "mxfp8"}, True, []),
        ({"fp8_param": True, "moe_grouped_gemm": True, "num_moe_experts": 4}, True, []),
    ],
)
def test_perdure_restores_the_scales_that_are_saved_and_can_be_loaded(bridge, model, is_saved, asked):
    bridge.config.model = SimpleNamespace(fp8="hybrid", expert_model_parallel_size=1, **model)
    with bridge.buffers.resuming_from(ResumeCandidate(4, Origin(has_fp8_scales=is_saved))):
        assert list(bridge.filtered()["model0"]) == [ADAPTER, *asked]


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(
    ("old", "router", "writer"),
    [
        pytest.param("0.6", BIASED, {}, id="bias-perdures"),
        in_release("0.6", BIASED, BRIDGES, id="bias-bridges"),
        in_release(False, QUANTILES, {}, id="quantiles-perdures"),
        in_release(False, QUANTILES, BRIDGES, id="quantiles-bridges"),
    ],
)
def test_lora_continues_a_checkpoint_of_plain_bridge_and_then_keeps_the_buffers(pretrain, plain, old, router, writer):
    def blocks(faults, checkpoint, **train):
        checkpoint = {"async_save": False} | checkpoint
        return options("dp", faults, model=ONE_STAGE | MOE | router, train=train, checkpoint=checkpoint)

    def lora(faults=(), checkpoint=writer, **train):
        checkpoint = {"pretrained_checkpoint": str(base.home / "checkpoints")} | checkpoint
        return blocks(faults, checkpoint, train_iters=10, **train) | {"lora": True}

    machine = {"nproc": 1, "old": old}
    base = plain(blocks((), {}, train_iters=3), home="base", script=SCRIPT, **machine)
    older = plain(lora(exit_interval=2), home="home", script=SCRIPT, **machine)
    source = {"load": str(older.home / "checkpoints"), "save": None}
    reference = plain(lora(checkpoint=source), script=SCRIPT, **machine)

    job = run(pretrain, lora(["raise:0:4", "kill:0:7"], exit_interval=8), standby_interval=3, **machine)
    job = run(pretrain, lora(), **machine)
    assert resumed_from(job) == [0, 2, 3, 6, 8]
    assert weights(job) == weights(reference)
    trained, expected, initial = (reports(each, "rest")[-1]["buffers"] for each in (job, reference, base))
    assert trained == expected != initial
