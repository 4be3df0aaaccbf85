"""Keeps the variables from which a script reads its place under Slurm, such as SLURM_PROCID, equal to torchrun's.

Slurm counts hot spares as tasks, and never renumbers a task. So a rank gets the values of a step that has only the
active tasks. The agent and the controller keep Slurm's own values, and so do SLURM_STEP_* and the lists of nodes.
"""

import json
from collections.abc import Mapping

SOURCES = "_PERDURE_SLURM_SOURCES"
"""Passes the result of `find_sources` to the ranks, as JSON."""

TASK_COUNTS = ("SLURM_NTASKS", "SLURM_NPROCS")
NODE_COUNTS = ("SLURM_NNODES", "SLURM_JOB_NUM_NODES")
NAMES = ("SLURM_PROCID", "SLURM_NODEID", *TASK_COUNTS, *NODE_COUNTS)
"""All variables that may change. SLURM_LOCALID does not, because a task stays on its node."""


def find_sources(environ: Mapping[str, str], slots: int) -> dict[str, str]:
    """Return the torchrun variable that each of Slurm's follows, in a job whose agents are the tasks of one step.

    slots: the number of ranks in this task.
    """
    tasks = environ.get("SLURM_STEP_NUM_TASKS")
    nodes = environ.get("SLURM_STEP_NUM_NODES")

    def counts(names: tuple[str, ...], of_step: str | None, source: str) -> dict[str, str]:
        # Another number describes the allocation, or is the user's own.
        return {name: source for name in names if of_step and environ.get(name) == of_step}

    of_nodes = {"SLURM_NODEID": "GROUP_RANK"} | counts(NODE_COUNTS, nodes, "GROUP_WORLD_SIZE")
    if tasks == nodes:
        return of_nodes | {"SLURM_PROCID": "GROUP_RANK"} | counts(TASK_COUNTS, tasks, "GROUP_WORLD_SIZE")
    if slots == 1:
        return of_nodes | {"SLURM_PROCID": "RANK"} | counts(TASK_COUNTS, tasks, "WORLD_SIZE")
    return of_nodes  # a task is neither a node nor a rank, so no torchrun variable numbers it


def with_slurm(variables: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return torchrun's `variables`, and the new values of those of Slurm's that a rank's `environ` has."""
    sources: dict[str, str] = json.loads(environ.get(SOURCES, "{}"))
    followers = {name: variables[source] for name, source in sources.items() if name in environ and source in variables}
    return {**variables, **followers}
