"""Recognizes a job whose processes were all killed, so that a request to it fails at once.

A dead controller is not enough, because an agent restarts it or starts a failover controller, and a request should
wait for that. A job counts as killed only on evidence that its controller and all its agents are gone:

- The controller is gone if its process does not run on this host, its lock is free, and it has no heartbeat.
- The agents are gone if the journal lists only agents of this host, and all those processes have exited.
- Under Slurm, they are also gone if their launch has no lock and no heartbeat (`launch_liveness.py`).

In every other case, such as agents on other hosts outside Slurm, the request waits for a controller.
"""

import socket
from pathlib import Path

from ...controller.core.job import Job
from ...controller.journal.format import JournalError
from ...controller.journal.leadership import live_leader
from ...controller.journal.replay import replay
from ...protocol.host.process_id import boot_id, is_alive
from ...protocol.run_files.endpoint import Endpoint
from ..launch.launch_liveness import is_locked
from ..launch.launch_registry import abandoned_launch_of
from ..launch.launches import Launch


def is_killed(run_dir: Path, endpoint: Endpoint) -> bool:
    """Whether no process is left of the job in `run_dir`, whose latest controller has published `endpoint`."""
    if is_alive(endpoint.process) or is_locked(run_dir / "lock"):
        return False
    try:
        return _agents_are_gone(run_dir, endpoint) and live_leader(run_dir, endpoint.attempt) is None
    except OSError:
        return False


def _agents_are_gone(run_dir: Path, endpoint: Endpoint) -> bool:
    job = Job()
    try:
        replay(run_dir / "journal", job)
    except JournalError:  # for example the journal of another version
        return False
    agents = list(job.state.roster.agents.values())
    if any(is_alive(agent.process) for agent in agents):
        return False
    members = [agent for agent in agents if not agent.lost]
    # Containers share the boot ID but not the pids, so the host name must match too.
    here = boot_id(), socket.gethostname()
    if members and all((agent.process.boot, agent.host) == here for agent in members):
        return True
    launch = abandoned_launch_of(run_dir)
    return launch is not None and len(members) <= launch.agents and _is_current(launch, run_dir, endpoint)


def _is_current(launch: Launch, run_dir: Path, endpoint: Endpoint) -> bool:
    """Whether `launch` began after the previous attempt. A later attempt outside Slurm leaves the table unchanged."""
    try:
        return (run_dir / f"attempt-{endpoint.attempt - 1}" / "endpoint.json").stat().st_mtime < launch.began
    except OSError:
        return True
