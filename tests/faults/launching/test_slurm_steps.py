"""Jobs in a Slurm step that has only Slurm's variables and none of its commands, as in a container."""

import pytest

from ...suites import in_release
from ..cluster import STEP, lose_node
from ..harness import SCRIPT, kill_all_with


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


PLACE = """
def place():
    return {name: os.environ["SLURM_" + name] for name in ("PROCID", "NTASKS", "NODEID", "JOB_NUM_NODES")}
"""
RESILIENT = """
emit("top", place=place(), own=os.environ["RANK"])
run(enter=lambda round: emit("placed", round, place=place()))
"""
UNMODIFIED = """
emit("placed", place=place())
wait_flag("release")
"""


def step_of(tasks, per_node):
    """Return the options of a job whose agents are the tasks of a step."""
    counts = dict.fromkeys(("SLURM_NTASKS", "SLURM_STEP_NUM_TASKS"), str(tasks))
    counts |= dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_STEP_NUM_NODES"), str(tasks // per_node))
    counts["SLURM_STEP_TASKS_PER_NODE"] = f"{per_node}(x{tasks // per_node})"
    places = {}
    for task in range(tasks):
        node, local = divmod(task, per_node)
        numbers = {"SLURM_PROCID": str(task), "SLURM_NODEID": str(node), "SLURM_LOCALID": str(local)}
        places[f"t{task}"] = numbers | {"PERDURE_NODE": f"n{node}"}
    return {"nodes": list(places), "env": STEP | counts, "node_env": places, "network_interface": "lo"}


def places_in(job, round):
    placed = job.wait_round(round, "placed")
    return [[int(value) for value in placed[rank].more["place"].values()] for rank in sorted(placed)]


def test_a_task_that_is_a_rank_has_its_rank_in_slurms_variables(launch):
    job = launch(PLACE + RESILIENT, nproc=1, active_world_size=2, **step_of(4, per_node=2))
    assert places_in(job, 0) == [[0, 2, 0, 1], [1, 2, 0, 1]]
    job.wait_running()
    job.kill(job.wait_round(0)[0])
    assert [place[:2] for place in places_in(job, 1)] == [[0, 2], [1, 2]]
    assert job.wait_round(1)[0].slot.startswith("n1.")
    assert job.finish() == 0
    for started in job.events("top"):
        assert (started.more["place"]["PROCID"], started.more["place"]["NTASKS"]) == (started.more["own"], "2")


@pytest.mark.parametrize("is_unmodified", [True, in_release(False)])
def test_a_task_that_is_a_node_has_its_place_among_the_active_nodes(launch, is_unmodified):
    options = {"head": SCRIPT} if is_unmodified else {}
    source = PLACE + (UNMODIFIED if is_unmodified else RESILIENT)
    job = launch(source, nproc=2, active_world_size=2, **options, **step_of(2, per_node=1))
    assert places_in(job, 0) == [[0, 1, 0, 1]] * 2
    job.wait_running()
    lose_node(job, "t0")
    assert places_in(job, 1) == [[0, 1, 0, 1]] * 2
    assert job.finish() == 0
