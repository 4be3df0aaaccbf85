"""Reports a run directory inside a container, where the job's log is lost and other nodes cannot find the controller.

That is the default under pyxis, which starts each task in the image's working directory. A job is refused only if its
nodes need the directory to meet, and each is shown to have its own. Any other job gets a warning.
"""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ...controller.journal.run_directory import RunDirectoryError, create_run_directory
from ...protocol.host.directory_trial import TRIAL_S, within
from ...worker_runtime.agent.container import find_container, is_in_container, is_in_temporary_mount
from .launcher import AgentIdentity
from .peer_options import refusal

MEETING_S = 5.0
"""How long a node waits for a sign of another one. Several Slurm nodes on one host may share a container."""
POLL_S = 0.1


def check_run_dir(run_dir: Path, place: AgentIdentity, environ: Mapping[str, str], *, is_by_address: bool) -> list[str]:
    """Return the warning about a run directory inside a container. Raises ConfigurationError if nodes cannot meet."""
    container = find_container(environ, os.getpid())
    if container is None:
        return []
    if not within(TRIAL_S, lambda: is_in_container(str(run_dir)) or is_in_temporary_mount(run_dir), late=False):
        return []
    fix = "pass --run-dir with a directory on a shared mount"
    if "SLURM_JOB_ID" in environ:
        fix += ", or give srun --container-workdir=DIR with a DIR of its --container-mounts"
    text = f"the run directory {run_dir} is inside the container, so the job's log will vanish with that"
    if is_by_address or place.agents <= place.tasks_on_node:
        return [f"{text}; to keep it, {fix}"]
    spans_nodes = environ.get("SLURM_STEP_NUM_NODES", "1") != "1"
    if container.is_per_host and spans_nodes and not _meets_another_node(run_dir, place.node):
        rule = "the nodes find each other through the run directory, but each node's container has its own"
        raise refusal(f"run directory {run_dir}", rule, fix)
    return [f"{text}, and nodes in other containers cannot join the job; {fix}"]


def _meets_another_node(run_dir: Path, node: str) -> bool:
    """Leave a file with this node's name in the run directory, and return whether another node does so too."""
    deadline = time.monotonic() + MEETING_S
    with suppress(OSError, RunDirectoryError):  # the image may be read-only
        create_run_directory(run_dir)
        own = run_dir / f".node-{node}"
        own.touch()
        while time.monotonic() < deadline:
            if any(each != own for each in run_dir.glob(".node-*")):
                return True
            time.sleep(POLL_S)
    return False
