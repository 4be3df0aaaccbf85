"""Determines this agent's identity from the command line, PERDURE_* variables and Slurm's variables.

A Slurm step is recognized by SLURM_STEP_ID, because the batch shell also has SLURM_PROCID=0. A command that is typed
into the shell of `srun --pty` or `salloc` is no task of that shell's step, because the other tasks do not run it.
"""

import argparse
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ...protocol.host.slurm import runs_in_turn
from ...protocol.host.urls import URL_RULE, url_fix
from ...protocol.names import AgentName, random_job_id
from ...protocol.training import IN_TURN, UNANSWERED
from .peer_options import refusal

SPECIAL_STEPS = 0xFFFFFFF0
"""Step IDs from here on stand for the batch script, the shell of salloc, or an ssh session."""


@dataclass(frozen=True, slots=True)
class AgentIdentity:
    """The names and indices that identify an agent within its job."""

    job: str
    node: str
    agent: AgentName
    group: str
    """The topology group. Nodes in the same group are close to each other in the network."""
    order: int
    """The index of this agent in the job, from 0."""
    agents: int
    """The number of agents in the job."""
    local_id: int = 0
    """The index of this agent on its node, from 0."""
    tasks_on_node: int = 1
    """The number of agents on this node."""
    alone: bool = False
    """Whether this is the job's only agent and must start the controller."""


def add_job_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that identify a job, which its agents and its controller share."""
    parser.add_argument(
        "--job",
        metavar="ID",
        help="Job ID. (default: PERDURE_JOB, SLURM_JOB_ID, derived from the keys or the address, or random)",
    )
    parser.add_argument(
        "--run-dir",
        metavar="DIR",
        help="Directory for logs and job state. Shared, unless nodes join by address. (default: perdure-runs/ID)",
    )


def find_place(environ: Mapping[str, str], job: str | None, agents: int | None) -> AgentIdentity:
    """Return this agent's identity. `job` and `agents` are the command line's values, if given."""
    job_id = find_job(environ, job)
    node = find_node(environ)
    requested = agents or _number(environ, "PERDURE_AGENTS")
    group = environ.get("PERDURE_NODE_GROUP", "") or environ.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]
    if not in_slurm_step(environ):
        return AgentIdentity(job_id, node, AgentName(node), group, 0, requested or 1, alone=(requested or 1) == 1)
    tasks = _tasks_on_node(environ)
    local_id = _number(environ, "SLURM_LOCALID")
    name = node if tasks == 1 else f"{node}.{local_id}"
    count = requested or tasks_of_step(environ)
    order = _number(environ, "SLURM_PROCID")
    # Even a step of one task may have its controller beside srun; see `step_controller.py`.
    return AgentIdentity(job_id, node, AgentName(name), group, order, count, local_id, tasks, alone=requested == 1)


def find_node(environ: Mapping[str, str]) -> str:
    """Return this node's name. Slurm's name takes precedence, because several Slurm nodes may share a host."""
    return environ.get("PERDURE_NODE") or environ.get("SLURMD_NODENAME") or socket.gethostname()


def find_job(environ: Mapping[str, str], job: str | None) -> str:
    """Return the job ID from the command line, PERDURE_JOB or Slurm, or else a random ID for a single-node job."""
    return named_job(environ, job) or random_job_id()


def named_job(environ: Mapping[str, str], job: str | None) -> str:
    """Return the job ID from the command line, PERDURE_JOB or Slurm; empty if none of them gives one."""
    return job or environ.get("PERDURE_JOB") or environ.get("SLURM_JOB_ID") or ""


def find_run_dir(environ: Mapping[str, str], given: str | None, job: str) -> Path:
    """Return the run directory from the command line or PERDURE_RUN_DIR, or else `./perdure-runs/JOB`.

    Raises:
        ConfigurationError: If the run directory is a URL.
    """
    named = given or environ.get("PERDURE_RUN_DIR") or os.path.join("perdure-runs", job)
    if fix := url_fix(named):
        raise refusal(f"run directory {named}", URL_RULE, fix)
    return Path(named).absolute()


def in_slurm_step(environ: Mapping[str, str]) -> bool:
    """Whether this process is one of the tasks of a Slurm step, which all run the same command."""
    step = _number(environ, "SLURM_STEP_ID", default=SPECIAL_STEPS)
    is_typed = "SLURM_PTY_PORT" in environ and _is_under_job_control()
    return "SLURM_JOB_ID" in environ and step < SPECIAL_STEPS and not is_typed


def tasks_of_step(environ: Mapping[str, str]) -> int:
    """Return the number of tasks in this process's Slurm step, or 1 outside a step."""
    tasks = _number(environ, "SLURM_STEP_NUM_TASKS") or _number(environ, "SLURM_NTASKS")
    return tasks if tasks and in_slurm_step(environ) else 1


def is_whole_step(environ: Mapping[str, str], place: AgentIdentity) -> bool:
    """Whether the job consists of all tasks of this Slurm step. If not, SLURM_PROCID may choose an experiment."""
    return in_slurm_step(environ) and place.agents == tasks_of_step(environ)


def array_element(environ: Mapping[str, str], name: str | None) -> str:
    """Return `ARRAYID_INDEX` in a job array, and otherwise an empty string. `name` is the user's --job, if any.

    A job's name takes the place of the index, so that elements with the same name continue one training. Without a
    name, Slurm is asked whether the elements run in turn. `protocol/training.py` has the rules. Blocks.
    """
    array = environ.get("SLURM_ARRAY_JOB_ID")
    index = environ.get("SLURM_ARRAY_TASK_ID")
    if not array or not index:
        return ""
    if name := name or environ.get("PERDURE_JOB"):
        return f"{array}_{name}"
    is_in_turn = runs_in_turn(environ)
    if is_in_turn is None:
        return f"{array}_{index}{UNANSWERED}"
    if is_in_turn:
        return f"{array}_{index}{IN_TURN}"
    return f"{array}_{index}"


def _is_under_job_control() -> bool:
    """Whether an interactive shell has started this process. The tasks of a further srun have no terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return os.getpgrp() != os.getsid(0)


def _number(environ: Mapping[str, str], name: str, default: int = 0) -> int:
    text = environ.get(name, "")
    return int(text) if text.isdigit() else default


def _tasks_on_node(environ: Mapping[str, str]) -> int:
    """Return this node's entry in SLURM_STEP_TASKS_PER_NODE, which has the form `2(x3),1`."""
    index = _number(environ, "SLURM_NODEID")
    for part in environ.get("SLURM_STEP_TASKS_PER_NODE", "1").split(","):
        tasks, _, times = part.partition("(x")
        repeat = int(times.rstrip(")")) if times else 1
        if index < repeat:
            return int(tasks)
        index -= repeat
    return 1
