"""Finds this agent's place in the job: from the command line, PERDURE_* variables, and those of a Slurm step.

A step is known by SLURM_STEP_ID: in an allocation the batch shell has SLURM_PROCID=0 as well.
"""

import os
import secrets
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ...protocol.config.rules import ConfigurationError, Violation
from ...protocol.host.urls import URL_RULE, url_fix
from ...protocol.names import AgentName


@dataclass(frozen=True, slots=True)
class AgentIdentity:
    """An agent's place in the job."""

    job: str
    node: str
    agent: AgentName
    group: str
    """The nodes with the same group are near each other."""
    order: int
    """The number of this agent among all, from 0."""
    agents: int
    """How many agents the job has."""
    local_id: int = 0
    """The number of this agent on its node, from 0."""
    tasks_on_node: int = 1
    """How many agents this node has."""
    alone: bool = False
    """This agent has to start the controller."""


def find_place(environ: Mapping[str, str], job: str | None, agents: int | None) -> AgentIdentity:
    """The place of this agent. job, agents: from the command line, if they are given there"""
    job_id = find_job(environ, job)
    node = find_node(environ)
    said = agents or _number(environ.get("PERDURE_AGENTS"))
    group = environ.get("PERDURE_NODE_GROUP", "") or environ.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]
    if not in_slurm_step(environ):
        return AgentIdentity(job_id, node, AgentName(node), group, 0, said or 1, alone=(said or 1) == 1)
    tasks = _tasks_on_node(environ)
    local_id = _number(environ.get("SLURM_LOCALID")) or 0
    name = node if tasks == 1 else f"{node}.{local_id}"
    count = said or _number(environ.get("SLURM_STEP_NUM_TASKS")) or _number(environ.get("SLURM_NTASKS")) or 1
    order = _number(environ.get("SLURM_PROCID")) or 0
    # In a step the controller is started beside srun, unless --agents or PERDURE_AGENTS is 1.
    return AgentIdentity(job_id, node, AgentName(name), group, order, count, local_id, tasks, alone=said == 1)


def find_node(environ: Mapping[str, str]) -> str:
    """The name of this machine. Several nodes of a Slurm cluster may be one host."""
    return environ.get("PERDURE_NODE") or environ.get("SLURMD_NODENAME") or socket.gethostname()


def find_job(environ: Mapping[str, str], job: str | None) -> str:
    """The job's id, from the command line, PERDURE_JOB or Slurm, or a random one for a job on this machine alone."""
    return job or environ.get("PERDURE_JOB") or environ.get("SLURM_JOB_ID") or f"local-{secrets.token_hex(4)}"


def find_run_dir(environ: Mapping[str, str], given: str | None, job: str) -> Path:
    """The run directory, from the command line or PERDURE_RUN_DIR, or `perdure-runs/JOB` in the current one.

    Raises:
        ConfigurationError: If it is a URL.
    """
    named = given or environ.get("PERDURE_RUN_DIR") or os.path.join("perdure-runs", job)
    if fix := url_fix(named):
        raise ConfigurationError([Violation((), URL_RULE, fix, f"run directory {named}")])
    return Path(named).absolute()


def is_job_named(environ: Mapping[str, str], job: str | None, run_dir: str | None) -> bool:
    """Whether it was said which job is meant, by its id or its run directory."""
    return any((job, run_dir, *(environ.get(name) for name in ("PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID"))))


def in_slurm_step(environ: Mapping[str, str]) -> bool:
    return "SLURM_JOB_ID" in environ and "SLURM_STEP_ID" in environ


def _number(text: str | None) -> int | None:
    return int(text) if text and text.isdigit() else None


def _tasks_on_node(environ: Mapping[str, str]) -> int:
    """This node's share of SLURM_STEP_TASKS_PER_NODE, `2(x3),1` for instance."""
    index = _number(environ.get("SLURM_NODEID")) or 0
    for part in environ.get("SLURM_STEP_TASKS_PER_NODE", "1").split(","):
        tasks, _, times = part.partition("(x")
        repeat = int(times.rstrip(")")) if times else 1
        if index < repeat:
            return int(tasks)
        index -= repeat
    return 1
