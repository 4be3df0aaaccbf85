"""Hangs and pauses in the pipelines of Megatron, and a step that always ends in a deadlock."""

import re

import pytest

from .jobs import DEADLINE_S, logged, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

TWO = {"num_layers": 2, "pipeline_model_parallel_size": 2}
THREE = {"num_layers": 3, "pipeline_model_parallel_size": 3}
VIRTUAL = {**TWO, "num_layers": 4, "virtual_pipeline_model_parallel_size": 2}
OVERLAPPED = {**VIRTUAL, "overlap_p2p_comm": True, "batch_p2p_comm": False}


def start(pretrain, model, faults, **blocks):
    blocks = {"model": model, "train": {"train_iters": 5}, "validation": {"eval_iters": 0}, **blocks}
    given = {"blocks": blocks, "faults": faults}
    return pretrain(given, script="hang_job.py", nproc=model["pipeline_model_parallel_size"], soft_timeout=8)


@pytest.mark.parametrize(
    "model",
    [
        pytest.param(OVERLAPPED, id="overlapped"),
        pytest.param(TWO, id="two", marks=pytest.mark.release),
        pytest.param(VIRTUAL, id="virtual", marks=pytest.mark.release),
        pytest.param(THREE, id="three", marks=[pytest.mark.release, pytest.mark.gpus(3)]),
    ],
)
def test_a_pause_covers_its_pipeline_and_a_hang_names_its_rank_and_megatrons_frame(pretrain, model):
    job = start(pretrain, model, ["pause:0:2", "block:1:4"])
    assert job.wait_end(DEADLINE_S) == 0
    (hang,) = logged(job, "hang")
    assert hang.startswith("rank 1 (n0/1) never ")
    assert re.search(r"blocked at \S+/megatron/core/transformer/transformer_layer.py:\d+, in \w+, called from ", hang)
    assert [line["rank"] for line in job.log("recovered")] == [1]
    assert resumed_from(job) == [0, 3]


@pytest.mark.release
@pytest.mark.stub
def test_a_kernel_that_never_ends_is_not_blamed_on_the_other_stage(pretrain):
    job = start(pretrain, TWO, ["kernel:0:2", "kernel:1:4"])
    assert job.wait_end(DEADLINE_S) == 0
    for rank, hang in enumerate(logged(job, "hang")):
        assert hang.startswith(f"rank {rank} (n0/{rank})") or "the rank that hangs is unknown" in hang
    assert [line["rank"] for line in job.log("recovered")] == [0, 1]
