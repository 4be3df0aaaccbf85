"""With the in-process restart, Bridge's next round begins with the GPU memory that the first round had."""

import re

import pytest

from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, LAYOUTS, SHORT, reports, resumed_from, weights

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


def run_with_faults(pretrain, places, blocks, nproc=2):
    given = {"blocks": {"train": SHORT, "inprocess_restart": IN_PROCESS, **blocks}, "places": places}
    job = pretrain(given, nproc=nproc, script="memory_job.py")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    assert [line["message"] for line in job.log("fault")] == ["RuntimeError: on purpose"] * len(places)
    for rank in range(nproc):
        starts = [(each["pid"], each["allocated"]) for each in reports(job, "setup") if each["rank"] == rank]
        assert starts == starts[:1] * (len(places) + 1), job.output()
    return job


def balancing_losses(job):
    return set(re.findall(r"iteration +(\d+)/.*load_balancing_loss: (\S+)", job.output()))


def test_interrupted_layers_with_experts_keep_neither_memory_nor_metrics(pretrain, plain):
    blocks = {"model": LAYOUTS["ep"], "train": SHORT, "logger": {"log_interval": 1}}
    places = {
        2: ["both", 1, "layers.0.self_attention.linear_proj"],
        4: ["both", 1, "layers.0.mlp.router"],
        6: ["both", 0, "layers.0.mlp.experts"],
        7: ["backward", 1, "layers.0.mlp.experts"],
    }
    job = run_with_faults(pretrain, places, blocks)
    control = plain({"blocks": blocks | {"checkpoint": {"save": None, "load": None}}})
    assert weights(job) == weights(control)
    assert balancing_losses(job) == balancing_losses(control)
    assert len(balancing_losses(control)) == SHORT["train_iters"]


@pytest.mark.release
def test_dense_pipeline_stages_keep_neither_their_layers_nor_queued_activations(pretrain):
    recompute = {"recompute_granularity": "selective", "recompute_modules": ["core_attn"]}
    places = {
        2: ["forward", 0, "mlp.linear_fc1"],
        3: ["forward", 1, "self_attention.linear_proj"],
        6: ["backward", 0, "self_attention.linear_proj"],
    }
    run_with_faults(pretrain, places, {"model": LAYOUTS["pp"] | recompute})


def test_a_killed_save_worker_keeps_no_memory(pretrain):
    """The first fault meets a worker that caches the tensors, and the second one a save that is not committed."""
    checkpoint = BRIDGES | {"async_save": True, "ckpt_assume_constant_structure": True, "save_interval": 3}
    places = {4: ["saved", 0, ""], 7: ["forward", 0, "mlp.linear_fc1"]}
    job = run_with_faults(pretrain, places, {"checkpoint": checkpoint}, nproc=1)
    assert resumed_from(job)[:2] == [0, 3]
