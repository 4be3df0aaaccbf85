"""Which of Slurm's variables follow torchrun's."""

import json

import pytest

from perdure.worker_runtime.shared.late_imports import is_late
from perdure.worker_runtime.shared.slurm_variables import SOURCES, find_sources, with_slurm

TORCHRUN = {"RANK": "9", "WORLD_SIZE": "16", "GROUP_RANK": "1", "GROUP_WORLD_SIZE": "2"}
OF_NODES = {"NODEID": "1", "NNODES": "2", "JOB_NUM_NODES": "2"}


def changes(tasks, slots, **more):
    """Return what changes for a rank in the last task of a step on three nodes. None removes a variable."""
    values = {"PROCID": tasks - 1, "NODEID": 2} | dict.fromkeys(("NTASKS", "NPROCS", "STEP_NUM_TASKS"), tasks)
    values |= dict.fromkeys(("NNODES", "JOB_NUM_NODES", "STEP_NUM_NODES"), 3) | more
    environ = {f"SLURM_{name}": str(value) for name, value in values.items() if value is not None}
    environ[SOURCES] = json.dumps(find_sources(environ, slots))
    variables = with_slurm(TORCHRUN, environ)
    assert all(map(is_late, variables)), "the fork server could not start this rank"
    return {name.removeprefix("SLURM_"): variables[name] for name in variables.keys() - TORCHRUN}


@pytest.mark.parametrize(
    ("tasks", "slots", "of_tasks"),
    [
        (24, 1, {"PROCID": "9", "NTASKS": "16", "NPROCS": "16"}),
        (3, 8, {"PROCID": "1", "NTASKS": "2", "NPROCS": "2"}),
        (6, 4, {}),
    ],
)
def test_a_task_is_numbered_as_a_rank_or_as_a_node(tasks, slots, of_tasks):
    assert changes(tasks, slots) == OF_NODES | of_tasks


def test_a_removed_variable_and_the_size_of_a_larger_allocation_stay():
    assert changes(24, 1, PROCID=None, NTASKS=None, JOB_NUM_NODES=10).keys() == {"NPROCS", "NODEID", "NNODES"}
