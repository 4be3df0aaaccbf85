"""`warm_up_stages`: a resume keeps the bits of plain Bridge, and a pass that fails costs only a free restart."""

import pytest

from perdure.cli.main import main

from ...mentions import Mentions, unwrapped
from . import lm_jobs
from .fp8_jobs import EXPERTS, TENSOR, fp8_options, states
from .jobs import DEADLINE_S, IN_PROCESS, TWO_STAGES, logged, options, reports, resume_results, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

SCRIPT = "warm_up_job.py"
KILL = ("barrier:4", "kill:0:4")
BLOCKS = {
    "train": {"train_iters": 4, "global_batch_size": 4, "micro_batch_size": 2},
    "checkpoint": {"save_interval": 2, "async_save": False},
    "logger": {"log_interval": 1},
}
FOUR_STAGES = {"num_layers": 4, "pipeline_model_parallel_size": 4}
BIASED_EXPERTS = EXPERTS | {
    "moe_router_enable_expert_bias": True,
    "moe_router_score_function": "sigmoid",
    "moe_router_load_balancing_type": "seq_aux_loss",
    "moe_router_dtype": "fp32",
}
INTERLEAVED = TWO_STAGES | {"num_layers": 4, "virtual_pipeline_model_parallel_size": 2}
RECOMPUTED = {"recompute_granularity": "full", "recompute_method": "uniform", "recompute_num_layers": 1}
RERUNS = {"rerun_mode": "validate_results"}


def two_stages(**blocks):
    return options("pp", KILL, **BLOCKS | blocks)


def with_engine(recipe, model, **blocks):
    train = BLOCKS["train"] | {"micro_batch_size": 1}
    return fp8_options(recipe, KILL, **BLOCKS | {"model": model, "train": train} | blocks)


def run(pretrain, given, **settings):
    job = pretrain(given, script=SCRIPT, warm_up_stages=True, standby_interval="off", **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


def assert_bits_of_plain_bridge(job, plain, given, **how):
    blocks = {name: fields for name, fields in given["blocks"].items() if name != "inprocess_restart"}
    reference = plain(given | {"faults": [], "blocks": blocks}, script=SCRIPT, **how)
    assert states(job) == states(reference)


def extra_calls(job):
    """Return how many more calls of `forward_step` than in the first step each rank has had, by rank and step."""
    steps = reports(job, "step")
    usual = steps[0]["calls"]
    return {(each["rank"], each["step"]): each["calls"] - usual for each in steps if each["calls"] != usual}


@pytest.mark.parametrize(
    ("given", "nproc", "old"),
    [
        pytest.param(
            with_engine("bf16", INTERLEAVED | BIASED_EXPERTS | {"expert_model_parallel_size": 1}),
            2,
            False,
            id="interleaved-experts",
        ),
        pytest.param(with_engine("bf16", FOUR_STAGES), 4, False, id="four-stages", marks=release),
        pytest.param(with_engine("bf16", INTERLEAVED | BIASED_EXPERTS), 4, False, id="expert-parallel", marks=release),
        pytest.param(
            with_engine("current", TWO_STAGES | TENSOR | RECOMPUTED | {"num_layers": 4}, rerun_state_machine=RERUNS),
            4,
            False,
            id="fp8-tensor-reruns",
            marks=release,
        ),
        pytest.param(two_stages() | {"draws_in_loader": True}, 2, False, id="random-batches", marks=release),
        pytest.param(two_stages(inprocess_restart=IN_PROCESS), 2, False, id="in-process", marks=release),
        pytest.param(two_stages(), 2, "0.6", id="bridge-0.6", marks=release),
    ],
)
def test_a_resume_keeps_the_bits_of_plain_bridge(pretrain, plain, given, nproc, old):
    job = run(pretrain, given, nproc=nproc, old=old)
    assert resumed_from(job) == [0, 2]
    assert logged(job, "stage_warm_up") == [Mentions("have warmed up")]
    chunks = given["blocks"]["model"].get("virtual_pipeline_model_parallel_size", 1)
    assert extra_calls(job) == {(rank, 3): chunks for rank in range(nproc)}
    assert resume_results(job) == ["verified"]
    assert_bits_of_plain_bridge(job, plain, given, nproc=nproc, old=old)


@pytest.mark.switches_off
@pytest.mark.parametrize(
    ("mishap", "cause"),
    [
        ("buffer", "has changed the buffer model[0].passes"),
        pytest.param("counter", "has changed the counter state.train_state.consumed_train_samples", marks=release),
        pytest.param("memory", "out of memory", marks=release),
        pytest.param("crash", "SIGSEGV", marks=release),
        pytest.param("hang", "rank", marks=release),
    ],
)
def test_a_failed_pass_is_switched_off_without_using_a_budget(pretrain, plain, mishap, cause, capsys):
    """The kill uses up the budget of restarts."""
    given = two_stages() | {"mishap": mishap}
    limits = {"num_in_job_restarts": 1, "max_iterations": 2}
    if mishap == "hang":
        limits |= {"ft_rank_section_timeouts": "setup=40", "soft_timeout": 10}
    job = run(pretrain, given, **limits)
    assert logged(job, "switched_off") == [Mentions("the warm-up of the stages", cause, "--warm-up-stages")]
    main(["inspect", str(job.run_dir)])
    assert "report this bug" not in job.output().lower() + unwrapped(capsys.readouterr().out)
    assert resumed_from(job) == [0, 2, 2]
    assert extra_calls(job) == {}
    assert_bits_of_plain_bridge(job, plain, given)


@release
def test_a_slow_pass_is_waited_for_like_one_of_the_first_step(pretrain):
    """The pass blocks until the console names it, which only the code for those passes' timeout does."""
    job = run(pretrain, two_stages() | {"mishap": "slow"}, soft_timeout=10)
    assert Mentions("first step", "pipeline stage 1", "forward pass") in logged(job, "still_waiting")
    assert logged(job, "stage_warm_up") == [Mentions("have warmed up")]
    assert resumed_from(job) == [0, 2]


@release
def test_megatron_lm_is_declined(pretrain):
    job = lm_jobs.run(pretrain, {"arguments": "--train-iters 3"}, nproc=1, warm_up_stages=True)
    assert logged(job, "stage_warm_up") == [Mentions("no effect", "Megatron-LM")]


@release
@pytest.mark.parametrize(
    ("given", "reason"),
    [
        pytest.param(options("dp", KILL, **BLOCKS), "no pipeline", id="no-pipeline"),
        pytest.param(with_engine("delayed", TWO_STAGES), "model.fp8_recipe = delayed", id="delayed-scaling"),
    ],
)
def test_a_declined_job_has_one_line_and_no_pass(pretrain, given, reason):
    job = run(pretrain, given)
    assert resumed_from(job) == [0, 2]
    assert logged(job, "stage_warm_up") == [Mentions("no effect", reason)]
    assert extra_calls(job) == {}
