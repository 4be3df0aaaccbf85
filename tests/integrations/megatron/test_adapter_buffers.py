"""A job says so if Bridge's checkpoints of adapters leave out a buffer that training changes."""

import sys
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.megatron.checkpoints.perdure_writer.version_checks import CHECKPOINTING
from perdure.integrations.megatron.checkpoints.resume.adapter_buffers import _first_dropped
from perdure.protocol.optional.switches import RESUME_CHECK

from ...mentions import Mentions
from ...suites import in_release
from .jobs import DEADLINE_S, MOE, ONE_STAGE, logged, options, resume_results
from .writer_jobs import lines

BIASED = {"moe_router_score_function": "sigmoid", "moe_router_enable_expert_bias": True}
QUANTILES = {"moe_router_load_balancing_type": "quantile_balancing", "moe_aux_loss_coeff": 0.0}


@pytest.fixture
def dropped(monkeypatch):
    """Return a function that gives the dropped buffer of a router, with a stand-in for Bridge's filter."""

    def apply_filter(state, peft):
        return {"model": {name: value for name, value in state["model"].items() if name in peft}}

    bridge = SimpleNamespace(unwrap_model=list, apply_peft_adapter_filter_to_state_dict=apply_filter)
    monkeypatch.setitem(sys.modules, CHECKPOINTING, bridge)

    def find(*buffers, kept=(), rate=1e-3, ema=0.0, **attributes):
        router = torch.nn.Module()
        for name in buffers:
            router.register_buffer(name, torch.zeros(1))
        vars(router).update(attributes)
        model = SimpleNamespace(moe_router_bias_update_rate=rate, moe_router_quantile_balancing_ema=ema)
        found = _first_dropped(SimpleNamespace(model=model, peft=kept), [torch.nn.ModuleDict({"router": router})])
        return found and found[0]

    return find


def test_only_a_buffer_that_changes_and_is_dropped_is_named(dropped):
    assert dropped("expert_bias") == "router.expert_bias"
    assert dropped("expert_bias", kept=["router.expert_bias"]) is None
    assert dropped("expert_bias", rate=0) is None
    assert dropped("expert_bias", frozen_expert_bias=True) is None
    assert dropped("expert_bias", training=False) is None
    assert dropped("qb_beta", rate=0) == "router.qb_beta"
    assert dropped("qb_beta", ema=1.0) is None
    assert dropped("expert_bias", "qb_bin_bounds", kept=["router.expert_bias"]) == "router.qb_bin_bounds"
    assert dropped("local_tokens_per_expert") is None


@pytest.mark.switches_off
def test_a_filter_that_fails_does_not_fail_the_job(dropped, monkeypatch):
    monkeypatch.setattr(RESUME_CHECK, "has_failed", False)
    monkeypatch.setattr(type(RESUME_CHECK), "handler", SimpleNamespace(absorb=lambda *_, is_shared: True))
    assert dropped("expert_bias", kept=None) is None
    assert RESUME_CHECK.has_failed


@pytest.mark.fault
@pytest.mark.not_exact
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(
    ("old", "router", "buffer"),
    [("0.6", BIASED, "expert_bias"), in_release(False, QUANTILES, "qb_beta"), in_release(False, BIASED, None)],
)
def test_lora_names_the_routers_state_that_a_resume_loses(pretrain, old, router, buffer):
    def run(faults, steps, checkpoint, **more):
        given = options(
            "dp", faults, model=ONE_STAGE | MOE | router, train={"train_iters": steps}, checkpoint=checkpoint
        )
        job = pretrain(given | more, nproc=1, old=old)
        assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
        return job

    assert not lines(run((), 3, {"save": "base", "load": None}), "no resume is exact")
    job = run(["kill:0:7"], 8, {"pretrained_checkpoint": "base"}, lora=True)
    if buffer is None:
        assert (lines(job, "exact:"), resume_results(job)) == ([], ["verified"])
        return
    assert lines(job, "no resume is exact") == [Mentions(buffer, "or set model")]
    assert resume_results(job) == ["not_exact"]
    assert logged(job, "ended") == [Mentions("is not exact")]
