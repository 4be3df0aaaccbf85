"""Determines this agent's identity from the command line, PERDURE_* variables and Slurm's variables.

A Slurm step is recognized by SLURM_STEP_ID, because the batch shell also has SLURM_PROCID=0.
"""

import argparse
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ...protocol.config.rules import ConfigurationError, Violation
from ...protocol.host.urls import URL_RULE, url_fix
from ...protocol.names import AgentName, random_job_id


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
    requested = agents or _number(environ.get("PERDURE_AGENTS"))
    group = environ.get("PERDURE_NODE_GROUP", "") or environ.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]
    if not in_slurm_step(environ):
        return AgentIdentity(job_id, node, AgentName(node), group, 0, requested or 1, alone=(requested or 1) == 1)
    tasks = _tasks_on_node(environ)
    local_id = _number(environ.get("SLURM_LOCALID")) or 0
    name = node if tasks == 1 else f"{node}.{local_id}"
    count = requested or _number(environ.get("SLURM_STEP_NUM_TASKS")) or _number(environ.get("SLURM_NTASKS")) or 1
    order = _number(environ.get("SLURM_PROCID")) or 0
    # In a step the controller is started beside srun, unless --agents or PERDURE_AGENTS is 1.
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
        raise ConfigurationError([Violation((), URL_RULE, fix, f"run directory {named}")])
    return Path(named).absolute()


def is_job_named(environ: Mapping[str, str], job: str | None, run_dir: str | None) -> bool:
    """Whether the command line or the environment identifies a job, by ID or by run directory."""
    return bool(run_dir or environ.get("PERDURE_RUN_DIR") or named_job(environ, job))


def in_slurm_step(environ: Mapping[str, str]) -> bool:
    return "SLURM_JOB_ID" in environ and "SLURM_STEP_ID" in environ


def _number(text: str | None) -> int | None:
    return int(text) if text and text.isdigit() else None


def _tasks_on_node(environ: Mapping[str, str]) -> int:
    """Return this node's entry in SLURM_STEP_TASKS_PER_NODE, which has the form `2(x3),1`."""
    index = _number(environ.get("SLURM_NODEID")) or 0
    for part in environ.get("SLURM_STEP_TASKS_PER_NODE", "1").split(","):
        tasks, _, times = part.partition("(x")
        repeat = int(times.rstrip(")")) if times else 1
        if index < repeat:
            return int(tasks)
        index -= repeat
    return 1
