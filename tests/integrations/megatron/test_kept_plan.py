"""A checkpoint with the kept plan equals one without it, also after the training's tensors have changed."""

import pytest

from .fp8_jobs import fp8_options, states
from .jobs import BRIDGES, DEADLINE_S, LAYOUTS, reports, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "kept_plan_job.py"
WRITERS = {
    "perdure": ({"save_interval": 1}, {}),
    "bridge": (BRIDGES | {"save_interval": 0, "async_save": False}, {"standby_interval": 1}),
}
"""The checkpoint options and the settings with which each step gets a checkpoint that may use the plan."""


def train(pretrain, changes, last_step, layout, writer="perdure"):
    checkpoint, settings = WRITERS[writer]
    steps = last_step + (writer == "bridge")  # the last step has no standby checkpoint
    blocks = {"model": LAYOUTS[layout], "train": {"train_iters": steps}, "checkpoint": checkpoint}
    blocks["validation"] = {"eval_iters": 0}
    job = pretrain({"blocks": blocks, "changes": changes}, nproc=2, script=SCRIPT, **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    return job


def steps_with_plan(job, last_step):
    """Return the steps in which the model was kept, and those in which the moments were."""
    saves = reports(job, "plan")
    assert [each for each in saves if not each["is_equal"]] == []
    assert {each["step"] for each in saves} == set(range(1, last_step + 1))
    return tuple(sorted({each["step"] for each in saves if part in each["kept"]}) for part in ("model", "moments"))


@pytest.mark.parametrize("writer", WRITERS)
def test_a_plan_is_made_again_after_tensors_are_replaced_and_never_for_a_converted_one(pretrain, writer):
    offloading = {step: ["offload"] for step in (9, 10, 11)}
    changes = {4: ["add_group"], 6: ["replace_moment"], **offloading, 14: ["add_converted_tensor", "convert_moments"]}
    model, moments = steps_with_plan(train(pretrain, changes, 17, "ep", writer), 17)
    assert model == list(range(3, 14))
    assert moments == [3, 4, 5, 8, 13]


@pytest.mark.parametrize("writer", WRITERS)
def test_extra_state_that_appears_later_is_saved(pretrain, writer):
    job = train(pretrain, {4: ["add_extra_state"]}, 6, "dp", writer)
    assert steps_with_plan(job, 6) == ([3], [3, 4, 5, 6])


def test_a_method_that_is_patched_later_is_called_in_each_stage_of_a_pipeline(pretrain):
    assert steps_with_plan(train(pretrain, {4: ["patch_state_dict"]}, 6, "pp"), 6) == ([3], [3, 4, 5, 6])


@pytest.mark.release
def test_delayed_scaling_keeps_only_the_moments_and_resumes_exactly_from_the_fifth_save(pretrain, plain_states):
    given = fp8_options("delayed", ["kill:0:6"], train={"train_iters": 7}, checkpoint={"save_interval": 500})
    job = pretrain(given | {"changes": {}}, nproc=1, script=SCRIPT, standby_interval=1)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert steps_with_plan(job, 6) == ([], [3, 4, 5])
    assert (resumed_from(job), states(job)) == ([0, 5], plain_states(given, nproc=1))


@pytest.mark.switches_off
def test_an_error_in_the_plan_switches_it_off_without_a_restart(pretrain):
    job = train(pretrain, {4: ["break_plan"]}, 6, "dp")
    assert steps_with_plan(job, 6) == ([3], [3])
    assert ["kept plan" in line["text"] for line in job.log("switched_off")] == [True]
    assert not job.log("fault")
