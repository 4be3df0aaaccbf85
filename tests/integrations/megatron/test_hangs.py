"""Hangs and pauses in the pipelines of Megatron, and a step that always ends in a deadlock."""

import re

import pytest

from perdure.controller.history.reader import HistoryReader
from perdure.controller.model.build import build_model

from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, LAYOUTS, logged, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

TWO = {"num_layers": 2, "pipeline_model_parallel_size": 2}
THREE = {"num_layers": 3, "pipeline_model_parallel_size": 3}
VIRTUAL = {**TWO, "num_layers": 4, "virtual_pipeline_model_parallel_size": 2}
OVERLAPPED = {**VIRTUAL, "overlap_p2p_comm": True, "batch_p2p_comm": False}


def incidents_of(job):
    return build_model(HistoryReader(job.run_dir).read(), 0.0).incidents


def start(pretrain, model, faults, **blocks):
    blocks = {"model": model, "train": {"train_iters": 5}, "validation": {"eval_iters": 0}, **blocks}
    given = {"blocks": blocks, "faults": faults}
    return pretrain(given, script="hang_job.py", nproc=model.get("pipeline_model_parallel_size", 2), soft_timeout=8)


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


@pytest.mark.parametrize(
    ("model", "blocks"),
    [
        pytest.param(LAYOUTS["ep"], {}, id="experts"),
        pytest.param(TWO, {"ft": {"enable_ft_package": True}}, id="pipeline-ft", marks=pytest.mark.release),
        pytest.param(TWO, {"inprocess_restart": IN_PROCESS}, id="in-process", marks=pytest.mark.release),
        pytest.param(LAYOUTS["ep"], {"checkpoint": BRIDGES}, id="bridges-writer", marks=pytest.mark.release),
    ],
)
def test_a_step_that_always_deadlocks_ends_the_job_with_the_advice_to_skip_it(pretrain, model, blocks):
    job = start(pretrain, model, ["deadlock:0:3:always"], **blocks)
    assert job.wait_end(DEADLINE_S) == 93
    first, second = logged(job, "hang")
    assert "a deadlock in step 3" in first
    if resumed_from(job) == [0, 2]:
        assert "after a deadlock" in second
    else:  # Bridge's writer has no rescue
        assert "checkpoint" in blocks
    assert "train.iterations_to_skip=[3]" in logged(job, "ended")[0]
    assert not [line for line in job.log() if line["level"] != "debug" and "raise" in line["text"]]
    assert {incident.action for incident in incidents_of(job)} == {
        "fix the program, whose ranks call their collectives in different orders"
    }
