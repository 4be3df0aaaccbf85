"""Jobs in a Slurm step that has only Slurm's variables and none of its commands, as in a container."""

import pytest

from ...suites import in_release
from ..cluster import STEP
from ..harness import kill_all_with


@pytest.mark.parametrize("has_other_settings", [in_release(False), True])
def test_a_late_controller_takes_the_job_from_that_of_the_step(launch, has_other_settings):
    options = ["--network-interface=lo"] if has_other_settings else None
    settings = {"network_interface": "lo", "controller_timeout": 600, "active_world_size": 1}
    job = launch(nproc=2, env=STEP, agent_options=options, **settings)
    job.wait_round(0)
    job.start_controller()
    if has_other_settings:
        job.wait_event("entered", world=1)
    else:
        job.wait_log("agent", "is back")
    assert job.finish() == 0
    assert job.endpoint()["attempt"] == 1 + has_other_settings
    assert [each.world for each in job.events("entered")] == ([2, 2, 1] if has_other_settings else [1])


def test_a_step_on_another_node_begins_a_new_attempt_after_a_killed_one(launch):
    options = {"nproc": 1, "network_interface": "lo"}
    killed = launch(env=STEP | {"PERDURE_JOB": ""}, **options)
    killed.wait_round(0)
    kill_all_with(killed.mark)
    killed.wait_end()
    job = launch(env=STEP | {"PERDURE_JOB": "", "SLURM_STEP_ID": "1"}, nodes=["n1"], run_dir=killed.run_dir, **options)
    job.wait_round(0)
    assert job.finish() == 0
    assert "its Slurm step was killed" in (job.run_dir / "attempt-1" / "verdict.json").read_text()


def test_the_second_task_starts_the_controller_if_the_first_never_does(launch):
    second = STEP | {"SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "1", "SLURM_NODEID": "1"}
    settings = {"takeover_timeout": 1, "controller_timeout": 600, "active_world_size": 1, "elastic_wait": 0.1}
    job = launch(nproc=1, env=second, network_interface="lo", **settings)
    job.wait_round(0)
    assert job.finish() == 0


SAVES = """
import torch

@perdure.resilient
def train(round):
    state = {"weight": torch.zeros(1)}
    round.checkpointer.save((round.checkpointer.restore(state) or 0) + 1, state, last=True)

train()
"""


@pytest.mark.parametrize(("name", "codes", "steps"), [("", [0, 96], 1), in_release("my_chain", [0, 0], 2)])
def test_array_elements_continue_each_other_only_under_one_name(launch, tmp_path, name, codes, steps):
    def run(index):
        element = {"SLURM_JOB_ID": index, "SLURM_ARRAY_JOB_ID": "2", "SLURM_ARRAY_TASK_ID": index, "PERDURE_JOB": name}
        element["_PERDURE_ARRAY_THROTTLE"] = "0"  # a real cluster may have an array with this ID
        return launch(SAVES, nproc=1, env=STEP | element, save=tmp_path / "saves", network_interface="lo").wait_end()

    assert [run("1"), run("2")] == codes
    assert len(list(tmp_path.glob("saves/iter_*"))) == steps
