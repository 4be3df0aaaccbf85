"""A NaN in a pipeline is blamed on the stage in which it begins."""

import json

import pytest

from ...mentions import Mentions
from ...suites import in_release
from .jobs import DEADLINE_S, IN_PROCESS, MOE, TWO_STAGES, logged, options, reports, weights

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge"), pytest.mark.gpus(4)]

SCRIPT = "wrong_stage_job.py"
THREE_STAGES = {"num_layers": 3, "pipeline_model_parallel_size": 3}
VIRTUAL = {"num_layers": 4, "pipeline_model_parallel_size": 2, "virtual_pipeline_model_parallel_size": 2}
CHECKED = {"rerun_state_machine": {"rerun_mode": "validate_results"}, "inprocess_restart": IN_PROCESS}
STEPS = {"train_iters": 5}


def run(pretrain, given, size, **settings):
    job = pretrain(given, script=SCRIPT, **{"nproc": size + 1} | settings, active_world_size=size)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


def root_causes(job):
    return [line["rank"] for line in job.log("recovered")]


def diagnosed(job, verdict):
    return {(line["step"], line["rank"]) for line in job.log("result") if line["verdict"] == verdict}


def counts(job):
    return json.loads((job.run_dir / "verdict.json").read_text())["remarks"]["rejected_results"]


@pytest.mark.parametrize(
    ("bad_batch", "faulty", "place"),
    [
        (1, 0, "forward"),
        in_release(0, 1, "forward"),
        in_release(2, 2, "forward"),
        in_release(1, 0, "backward"),
        in_release(2, 1, "backward"),
        in_release(0, 2, "backward"),
        in_release(2, 1, "weight"),
    ],
)
def test_three_stages_skip_a_bad_batch_and_replace_a_faulty_gpu(pretrain, undisturbed, bad_batch, faulty, place):
    faults = (f"batch:{place}:{bad_batch}:2:0", f"gpu:{place}:{faulty}:4:0")
    job = run(pretrain, options("dp", faults, model=THREE_STAGES, train=STEPS, **CHECKED), 3, skip_bad_batches=1)
    assert root_causes(job) == [bad_batch, bad_batch, faulty]
    assert logged(job, "skip") == [Mentions("step 2", "train.iterations_to_skip=[2]")]
    assert diagnosed(job, "persistent") == {(4, faulty)}
    assert weights(job) == undisturbed(nproc=3, model=THREE_STAGES, train=STEPS | {"iterations_to_skip": [2]})


@pytest.mark.release
@pytest.mark.parametrize("fault", ["gpu:forward:1:3:0", "gpu:backward:0:3:1"])
def test_the_order_of_virtual_stages_counts(pretrain, undisturbed, fault):
    job = run(pretrain, options("dp", [fault], model=VIRTUAL, train=STEPS, **CHECKED), 2)
    _, place, rank, _, chunk = fault.split(":")
    assert root_causes(job) == [int(rank)]
    assert logged(job, "result")[0] == Mentions(f"{place} pass of stage {2 * int(chunk) + int(rank)}")
    assert weights(job) == undisturbed(model=VIRTUAL, train=STEPS)


@pytest.mark.release
@pytest.mark.gpus(6)
def test_a_tensor_parallel_group_moves_with_its_node_and_the_next_stage_stays(pretrain, undisturbed):
    given = options("tp-pp", ["gpu:forward:1:3:0"], train=STEPS, **CHECKED)
    job = run(pretrain, given, 4, nproc=2, nodes=("n0", "n1", "n2"), granularity="node")
    assert (root_causes(job), diagnosed(job, "persistent")) == ([1], {(3, 1)})
    assert {each["rank"]: each["node"] for each in reports(job, "end")} == {0: "n2", 1: "n2", 2: "n1", 3: "n1"}
    assert weights(job) == undisturbed("tp-pp", train=STEPS)


@pytest.mark.release
@pytest.mark.gpus(6)
@pytest.mark.parametrize(("place", "suspects"), [("forward", {1}), ("experts", {0, 1})])
def test_with_experts_on_two_nodes_only_ranks_of_the_first_stage_leave(pretrain, undisturbed, place, suspects):
    model = {**MOE, **TWO_STAGES, "expert_model_parallel_size": 2}
    given = options("dp", [f"gpu:{place}:1:3:0"], model=model, train=STEPS, **CHECKED)
    job = run(pretrain, given, 4, nproc=1, nodes=[f"n{number}" for number in range(6)])
    assert {each["rank"] for each in reports(job, "end") if each["node"] != f"n{each['rank']}"} == suspects
    assert {line["rank"] for line in job.log("result")} == suspects
    assert weights(job) == undisturbed(nproc=4, model=model, train=STEPS)


@pytest.mark.release
def test_a_transient_nan_counts_only_against_a_stage_that_is_known(pretrain, undisturbed):
    faults = ("once:forward:0:1:0", "once:forward:1:2:0", "once:backward:1:3:0", "once:weight:1:4:0")
    job = run(pretrain, options("pp", faults, train=STEPS, **CHECKED), 2)
    assert counts(job).startswith("rejected results: 3 on an unknown pipeline stage, 1 on n0/1")
    assert (root_causes(job), logged(job, "suspect")) == ([], [])
    assert weights(job) == undisturbed("pp", train=STEPS)


@pytest.mark.release
def test_megatron_lm_finds_the_stage(pretrain, plain):
    arguments = "--num-layers 3 --pipeline-model-parallel-size 3 --train-iters 5"
    given = {"arguments": f"{arguments} --rerun-mode validate_results", "faults": ["gpu:forward:1:3:0"]}
    job = run(pretrain, given, 3)
    assert (root_causes(job), diagnosed(job, "persistent")) == ([1], {(3, 1)})
    assert weights(job) == weights(plain({"arguments": arguments}, nproc=3, script=SCRIPT))
