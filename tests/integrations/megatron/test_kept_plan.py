"""A checkpoint with the kept plan equals one without it, also after the training's tensors have changed."""

import pytest

from .jobs import DEADLINE_S, LAYOUTS, reports

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


def train(pretrain, changes, last_step, layout):
    blocks = {"model": LAYOUTS[layout], "train": {"train_iters": last_step}, "checkpoint": {"save_interval": 1}}
    blocks["validation"] = {"eval_iters": 0}
    job = pretrain({"blocks": blocks, "changes": changes}, nproc=2, script="kept_plan_job.py")
    assert job.wait_end(DEADLINE_S) == 0, job.output()
    return job


def steps_with_plan(job, last_step):
    saves = reports(job, "plan")
    assert [each for each in saves if not each["is_equal"]] == []
    assert {each["step"] for each in saves} == set(range(1, last_step + 1))
    return sorted({each["step"] for each in saves if each["is_kept"]})


def test_a_plan_is_made_again_after_tensors_are_replaced_and_never_for_a_converted_one(pretrain):
    offloading = {step: ["offload"] for step in (9, 10, 11)}
    changes = {4: ["add_group"], 6: ["replace_moment"], **offloading, 14: ["add_converted_tensor"]}
    assert steps_with_plan(train(pretrain, changes, 17, "ep"), 17) == [3, 4, 5, 8, 13]


def test_extra_state_that_appears_later_is_saved(pretrain):
    assert steps_with_plan(train(pretrain, {4: ["add_extra_state"]}, 6, "dp"), 6) == [3]


def test_a_method_that_is_patched_later_is_called_in_each_stage_of_a_pipeline(pretrain):
    assert steps_with_plan(train(pretrain, {4: ["patch_state_dict"]}, 6, "pp"), 6) == [3]


@pytest.mark.switches_off
def test_an_error_in_the_plan_switches_it_off_without_a_restart(pretrain):
    job = train(pretrain, {4: ["break_plan"]}, 6, "dp")
    assert steps_with_plan(job, 6) == [3]
    assert ["kept plan" in line["text"] for line in job.log("switched_off")] == [True]
    assert not job.log("fault")
