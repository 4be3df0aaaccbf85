"""Chooses the defaults that depend on what runs the job, such as `on_sigterm = auto` and `replacement_timeout = auto`.

Slurm takes precedence, because it may itself run on Kubernetes. It signals a whole job, and adds no node to one. But
several of its jobs may form one training, as the elements of an array do.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from ...protocol.host.ownership import in_pod
from ...protocol.settings import Settings
from .launcher import tasks_of_step

SCHEDULER_WAIT_S = 600.0
"""Enough to start a pod or the next element of an array, and to pull an image."""
OTHER_WAIT_S = 30.0
"""Enough for a service manager or a shell loop to restart an agent."""


def is_evictable(environ: Mapping[str, str], nnodes: tuple[int, int] | None) -> bool:
    """Whether SIGTERM to an agent drains its node by default. nnodes: MIN and MAX of --nnodes, if given"""
    least, most = nnodes or (0, 0)
    if "SLURM_JOB_ID" in environ:
        return least < most and _needs_other_jobs(environ, most)
    return least < most or in_pod(environ)


def _needs_other_jobs(environ: Mapping[str, str], agents: int) -> bool:
    """Whether this Slurm job is too small for a training with so many agents."""
    nodes = environ.get("SLURM_JOB_NUM_NODES", "")
    if not nodes.isdecimal() or environ.get("SLURM_HET_SIZE", "1") != "1":
        return False
    return max(int(nodes), tasks_of_step(environ)) < agents


def with_replacement_timeout(settings: Settings, environ: Mapping[str, str], *, agents: int) -> Settings:
    """Return `settings` with a duration in place of `replacement_timeout = auto`, for a job with so many agents."""
    if settings.replacement_timeout != "auto" or agents == 1:
        return settings
    if "SLURM_JOB_ID" not in environ:
        wait_s = SCHEDULER_WAIT_S if in_pod(environ) else OTHER_WAIT_S
    elif "SLURM_ARRAY_JOB_ID" in environ and _needs_other_jobs(environ, agents):
        wait_s = SCHEDULER_WAIT_S
    else:
        return settings
    return replace(settings, replacement_timeout=wait_s)


def is_only_slurm_node(environ: Mapping[str, str]) -> bool:
    """Whether this process runs on the only node of a Slurm job."""
    is_on_a_node = "SLURMD_NODENAME" in environ  # salloc's shell on a login node has only the job's variables
    return is_on_a_node and environ.get("SLURM_JOB_NUM_NODES") == "1" and environ.get("SLURM_HET_SIZE", "1") == "1"
