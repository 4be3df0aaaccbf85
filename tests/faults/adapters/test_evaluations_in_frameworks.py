"""A death in a framework's evaluation or in its own save costs one step."""

import pytest

from ..decorated_trainers import ON_GPUS, _preload, script  # noqa: F401  # fixtures

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]


@pytest.mark.parametrize(
    "framework", ["huggingface", "lightning", pytest.param("torchtitan", marks=[pytest.mark.release, *ON_GPUS])]
)
def test_the_step_before_an_evaluation_and_before_a_save_is_kept(script, framework):  # noqa: F811
    run = script(framework, 1, precautions=True)
    run.run_job({"evaluation 6": "kill 0", "save 10": "kill 0"}, save_interval=100)
    assert run.first_steps() == [1, 6, 10]
    assert run.digests() == run.run_alone()
