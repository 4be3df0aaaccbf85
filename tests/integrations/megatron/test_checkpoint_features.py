"""perdure's writer with the options of large recipes. Each job combines several of them."""

import re

import pytest

from ..extra_packages import python_path
from .jobs import (
    DEADLINE_S,
    IN_PROCESS,
    LAYOUTS,
    ONE_STAGE,
    TWO_STAGES,
    options,
    reports,
    resumed_from,
    tracked_step,
    weights,
)
from .writer_jobs import lines

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

SCRIPT = "features_job.py"
VIRTUAL = TWO_STAGES | {
    "num_layers": 4,
    "virtual_pipeline_model_parallel_size": 2,
    "overlap_p2p_comm": True,
    "batch_p2p_comm": False,
}
GRAPHS = {"use_te_rng_tracker": True, "cuda_graph_warmup_steps": 1}
WHOLE_GRAPH = GRAPHS | {"cuda_graph_impl": "full_iteration", "hidden_dropout": 0.0, "attention_dropout": 0.0}
"""Megatron's graph draws more random numbers than its warm-up steps, so with dropout no resume of it is exact."""
NO_OVERLAP = {"overlap_param_gather": False, "overlap_grad_reduce": False}
WHOLE = {"use_distributed_optimizer": False}


def needing(*needs):
    return {"needs": needs, "packages": python_path("cuda/megatron")}


def case(name, *needs, marks=(), **blocks):
    return pytest.param(needs, blocks, id=name, marks=marks)


def results(job):
    return {each["rank"]: each for each in reports(job, "rest")}


@pytest.mark.parametrize(
    ("needs", "blocks"),
    [
        case("virtual", model=VIRTUAL),
        case(
            "context-precision-tracker",
            *("context_parallel_attention", "fused_adam", "engine_tracker"),
            model=ONE_STAGE | {"context_parallel_size": 2},
            optimizer={"use_precision_aware_optimizer": True},
            rng={"te_rng_tracker": True},
        ),
        case(
            "graphs-muon",
            "muon",
            model=ONE_STAGE | WHOLE_GRAPH,
            optimizer=WHOLE | {"optimizer": "dist_muon"},
            ddp={"check_for_nan_in_grad": False},
            rerun_state_machine={"check_for_nan_in_loss": False},
        ),
        case("muon-whole", "muon", optimizer=WHOLE | {"optimizer": "muon"}, ddp=WHOLE | NO_OVERLAP, marks=release),
        case(
            "muon-padded",
            "muon",
            model=LAYOUTS["ep"],
            optimizer={"optimizer": "muon", "use_layer_wise_param_layout": True},
            marks=release,
        ),
        case(
            "muon-virtual",
            "muon",
            "steps_in_groups",
            model=VIRTUAL,
            optimizer=WHOLE | {"optimizer": "dist_muon"},
            ddp=WHOLE | NO_OVERLAP,
            marks=release,
        ),
        case("adam-whole", "steps_in_groups", optimizer=WHOLE, ddp=WHOLE | NO_OVERLAP, marks=release),
        case(
            "layer-graphs",
            model=ONE_STAGE | WHOLE_GRAPH | {"cuda_graph_impl": "local", "cuda_graph_modules": ["attn"]},
            marks=release,
        ),
        case(
            "frozen-stage",
            "frozen_first_stage",
            "steps_in_groups",
            model=TWO_STAGES | {"share_embeddings_and_output_weights": False},
            marks=release,
        ),
    ],
)
def test_an_exception_and_a_kill_lose_no_step_and_plain_bridge_continues(pretrain, plain, needs, blocks):
    def given(*faults, **checkpoint):
        checkpoint |= {"verify_integrity": True, "async_save": False, "save_interval": 3}
        common = {"train": {"train_iters": 6}, "validation": {"eval_iters": 0}, "checkpoint": checkpoint}
        return options("dp", faults, **common, **blocks) | needing(*needs)

    expected = results(plain(given(save=None, load=None), script=SCRIPT))
    faulty = given("raise_after_backward:1:3", "barrier:5", "kill:0:5")
    faulty["blocks"]["inprocess_restart"] = IN_PROCESS
    job = pretrain(faulty, script=SCRIPT, max_iterations=2, standby_interval=1)
    assert job.wait_end(DEADLINE_S) != 0
    assert not lines(job, "writes the checkpoints itself")
    assert (resumed_from(job), tracked_step(job)) == ([0, 2], 4), job.output()[-6000:]
    assert lines(job, "perdure checkpoints verify")

    standby = given(save=None, load=str(job.home / "checkpoints"))
    continued = plain(standby, home="continued", script=SCRIPT)
    assert (resumed_from(continued), results(continued)) == ([4], expected)


@pytest.mark.not_exact
def test_a_whole_graph_with_dropout_is_reported_as_not_exact(pretrain):
    blocks = {
        "model": ONE_STAGE | WHOLE_GRAPH | {"hidden_dropout": 0.1},
        "train": {"train_iters": 4},
        "validation": {"eval_iters": 0},
        "ddp": {"check_for_nan_in_grad": False},
        "rerun_state_machine": {"check_for_nan_in_loss": False},
    }
    job = pretrain(options("dp", ["raise:0:4"], **blocks) | needing(), nproc=1, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert "full_iteration" in job.log("resume_check")[-1]["text"]
    assert "not exact" in job.log("ended")[0]["text"]


@release
def test_megatron_lm_with_virtual_stages_and_muon(pretrain, plain):
    model = "--num-layers 4 --pipeline-model-parallel-size 2 --num-layers-per-virtual-pipeline-stage 1"
    arguments = f"{model} --optimizer muon --train-iters 6 --eval-iters 0 --verify-integrity"
    expected = weights(plain({"arguments": arguments} | needing("muon"), script=SCRIPT))
    given = {"arguments": f"{arguments} --save checkpoints --load checkpoints --save-interval 3"} | needing("muon")
    job = pretrain(given | {"faults": ["raise:1:3", "raise:0:5"]}, script=SCRIPT, max_iterations=2)
    assert job.wait_end(DEADLINE_S) != 0
    continued = plain(given, home="home", script=SCRIPT)
    assert (resumed_from(continued), weights(continued)) == ([0, 2, 4], expected)


@release
def test_muon_continues_on_fewer_ranks_as_in_plain_bridge(pretrain, plain):
    def given(*faults, **checkpoint):
        blocks = {"train": {"train_iters": 4}, "validation": {"eval_iters": 0}, "optimizer": {"optimizer": "muon"}}
        return options("dp", faults, checkpoint=checkpoint, **blocks) | needing("muon")

    job = pretrain(given("raise:1:3"), script=SCRIPT, max_iterations=1)
    assert job.wait_end(DEADLINE_S) != 0
    expected = results(plain(given(save=None, load=str(job.home / "checkpoints")), nproc=1, script=SCRIPT))
    job = pretrain(given(), nproc=1, script=SCRIPT, max_iterations=1)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert (resumed_from(job), results(job)) == ([0, 2], expected)


def test_most_of_bridges_recipes_get_standby_checkpoints(plain):
    output = plain({}, nproc=1, script="../../../benchmarks/megatron_recipes.py").output()
    counts = re.findall(r"Standby checkpoints by default: (\d+) of (\d+) recipes", output)
    assert [int(kept) / int(built) > 0.95 for kept, built in counts] == [True, True], output[-2000:]
    assert set(re.findall(r"have none: (.*)", output)) == {
        "the recipe saves no checkpoints",
        "they do not support ddp.use_megatron_fsdp = True",
    }
