"""Real jobs with Transformer Engine: the check of FP8's state after a resume, and the GPU memory of saves."""

import pytest

from ...mentions import Mentions
from .fp8_jobs import EXPERTS, TENSOR, fp8_options, states
from .jobs import DEADLINE_S, IN_PROCESS, logged, reports, resume_results, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

LOADABLE_EXPERTS = {"model": EXPERTS, "mixed_precision": {"fp8_param_gather": False}}
"""Bridge cannot load the delayed scaling of experts whose weights are in FP8."""


def run(pretrain, given, **settings):
    job = pretrain(given, script="fp8_state_job.py", **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


def faults_in(kind, *steps):
    """The barrier lets all ranks finish the previous step, with its checkpoint."""
    return [fault for step in steps for fault in (f"barrier:{step}", f"{kind}:1:{step}")]


@pytest.mark.not_exact
def test_a_standby_resume_is_not_exact_if_one_rank_has_lost_scales_or_histories(pretrain):
    blocks = LOADABLE_EXPERTS | {"train": {"train_iters": 8}, "inprocess_restart": IN_PROCESS}
    losses = {2: [1, "experts.linear_fc2", "amax_history"], 3: [0, "linear_qkv", "scale"]}
    given = fp8_options("delayed", faults_in("raise_in_backward", 4, 6, 8), **blocks) | {"losses": losses}
    job = run(pretrain, given, standby_interval=2)
    assert resume_results(job) == ["verified", "not_exact", "not_exact"]
    assert logged(job, "resume_check")[1:] == [
        Mentions("rank 1 (FP8 amax histories)"),
        Mentions("rank 0 (FP8 scales)"),
    ]


@release
@pytest.mark.not_exact
@pytest.mark.parametrize("layout", [{"model": TENSOR}, LOADABLE_EXPERTS], ids=["tensor", "experts"])
def test_a_durable_checkpoint_has_the_state_of_all_ranks_except_for_the_amaxes_of_an_evaluation(pretrain, layout):
    blocks = layout | {"train": {"train_iters": 9}, "checkpoint": {"save_interval": 2}}
    blocks |= {"validation": {"eval_interval": 4, "eval_iters": 1}, "inprocess_restart": IN_PROCESS}
    given = fp8_options("delayed", faults_in("raise_in_backward", 4, 6, 8), **blocks)
    job = run(pretrain, given | {"losses": {3: [1, "linear_proj", "amax_history"]}})
    assert resumed_from(job) == [0, 2, 4, 6]
    assert resume_results(job) == ["verified", "unverified", "not_exact"]
    assert logged(job, "resume_check")[1] == Mentions("rank 1", "evaluation")


@release
@pytest.mark.not_exact
def test_megatrons_local_checkpoints_are_checked_in_new_processes(pretrain, plain_states, tmp_path):
    local = {"non_persistent_ckpt_type": "local", "non_persistent_save_interval": 3}
    local |= {"non_persistent_local_ckpt_dir": str(tmp_path / "local")}
    faults = faults_in("raise_after_local_save", 6, 9)
    given = fp8_options("delayed", faults, train={"train_iters": 9}, checkpoint=local)
    job = run(pretrain, given | {"losses": {2: [1, "linear_fc1", "scale"]}})
    assert resumed_from(job) == [0, 3, 6]
    assert resume_results(job) == ["verified", "not_exact"]
    assert logged(job, "resume_check")[1] == Mentions("rank 1 (FP8 scales)")
    found, expected = states(job), plain_states(given)
    assert [found[rank, 6] for rank in (0, 1)] == [expected[rank, 6] for rank in (0, 1)]


def test_the_trial_of_a_standby_checkpoint_leaves_nothing_on_the_gpu(pretrain):
    given = fp8_options("mxfp8", train={"train_iters": 4}) | {"slow_layout": True}
    job = run(pretrain, given, nproc=1, standby_interval=100)
    allocated = [each["allocated"] for each in reports(job, "memory")]
    assert allocated[1:] == [allocated[-1]] * 3
    assert "standby checkpoints are switched off" not in job.output()
    assert not reports(job, "hashed"), "this recipe has no state"


@pytest.mark.stub
def test_a_rescue_frees_the_activations_and_expands_one_moment_at_a_time(pretrain, plain_states):
    experts = EXPERTS | {"expert_model_parallel_size": 1}
    given = fp8_options("bf16", ["raise_in_experts:0:3"], model=experts, train={"train_iters": 4}, bf16_moments=True)
    job = run(pretrain, given | {"fills_gpu": True}, nproc=1, standby_interval="off")
    assert resumed_from(job) == [0, 2]
    assert states(job) == plain_states(given, nproc=1)
    between_steps = reports(job, "memory")[2]["allocated"]
    expansions = [each for each in reports(job, "expansion") if each["name"] != "master_param"]
    allocated = [each["allocated"] for each in expansions]
    assert max(allocated) < between_steps + (1 << 20)
    assert max(allocated) - min(allocated) < max(each["nbytes"] for each in expansions)
