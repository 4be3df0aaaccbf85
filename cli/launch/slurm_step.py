"""Finds the job of an agent that runs under Slurm, and decides whether that agent starts the job's controller."""

import argparse
import hashlib
import os
import secrets
import time
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ...controller.journal.outages import RunDirectoryOutage, despite_outages
from ...controller.journal.run_directory import RunDirectoryError, scheduled_attempt
from ...protocol.host.directory_trial import TRIAL_S, Outage, within
from ...protocol.settings import Settings
from . import joining, torchrun_options
from .launch_registry import REGISTRY_ERRORS, LaunchRegistry
from .launcher import AgentIdentity, in_slurm_step, tasks_of_step
from .launches import DirectoryTaken, Launch, Sibling
from .peer_options import refusal

REGISTER_S = 600.0
"""The timeout for the run directory. It allows for the recovery of a Lustre server."""
TAKEOVER_NODES = 3
"""How many nodes after the first may start the step's controller."""
TAKEOVER_DELAY_FACTOR = 3
"""The delay between those nodes, in multiples of `takeover_timeout`. Tasks do not start at the same time."""


@dataclass(frozen=True, slots=True)
class Membership:
    """An agent's job among the jobs of its allocation."""

    registry: LaunchRegistry
    index: int
    sibling: Sibling
    starts_controller: bool
    """This agent is the first task of a step for which nothing else starts a controller."""
    takeover_delay_s: float = 0.0
    """If not 0, this agent starts that controller after so long without one. Failover needs a job that has begun."""

    @property
    def may_lead(self) -> bool:
        return self.starts_controller or self.takeover_delay_s > 0

    @property
    def begins_attempt(self) -> bool:
        """Whether the launch starts its own controller, so that an earlier exit status is never this agent's."""
        return not self.sibling.is_external and not self.sibling.launch.is_partial

    def other_jobs(self) -> list[str]:
        """Return the other launches that still run in the allocation."""
        with suppress(*REGISTRY_ERRORS):
            return self.registry.running_beside(self.index)
        return []


def export_job_name(name: str | None, environ: MutableMapping[str, str]) -> None:
    """Put --job into the environment, where this agent and its controllers can distinguish it from a derived ID."""
    if name and "SLURM_JOB_ID" in environ:
        environ["PERDURE_JOB"] = name


def digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def describe_launch(
    args: argparse.Namespace, environ: Mapping[str, str], place: AgentIdentity, settings: Settings, run_dir: Path
) -> Launch | None:
    """Return this agent's launch; None outside Slurm, and if the options name a job that spans several launches."""
    if "SLURM_JOB_ID" not in environ:
        return None
    allocation = environ["SLURM_JOB_ID"]
    restarts = scheduled_attempt(environ.get) - 1
    tasks = tasks_of_step(environ)
    address = _address(args)
    # Nodes with one rendezvous address form a job of up to MAX nodes, as under torchrun.
    is_partial = tasks < (place.agents if address else torchrun_options.min_agents(args) or place.agents)
    has_name = bool(environ.get("PERDURE_JOB"))
    has_directory = bool(args.run_dir or environ.get("PERDURE_RUN_DIR"))
    if is_partial and not address and (has_name or has_directory) and not args.nnodes:
        return None
    if place.alone:
        who = f"process {os.getpid()} on {place.node} ({secrets.token_hex(2)})"
    elif is_partial:
        who = f"the nodes of {address or place.job}"
    else:
        who = f"step {environ.get('SLURM_STEP_ID')}" + (f" at {address}" if place.agents < tasks else "")
    # Slurm's variables describe the placement, which a requeue changes.
    variables = [each for each in environ.items() if not each[0].startswith("SLURM")]
    traits: Sequence[object] = [*enumerate[str](args.program), *variables, settings, args.master_port, place.agents]
    return Launch(
        f"{who} of Slurm job {allocation}" + (f" after requeue {restarts}" if restarts else ""),
        allocation,
        restarts,
        place.agents,
        address,
        digest(args.program),
        digest(settings),
        frozenset(int(digest(each)[:4], 16) for each in traits),  # 16 bits, which reveal no secret
        is_partial,
        is_named=has_name and not place.alone and "SLURM_ARRAY_TASK_ID" not in environ,
        has_fixed_directory=has_name or has_directory or _expects_controller(args, environ, run_dir),
        began=time.time(),
        element="_".join(environ[name] for name in ("SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID") if name in environ),
    )


def _address(args: argparse.Namespace) -> str:
    host = args.master_addr or (None if args.master_port is None else "127.0.0.1")
    address = None if args.agents == 1 else joining.torchrun_address(args.rdzv_endpoint, host, args.master_port)
    return address.name if address else ""


def is_in_generated_script(environ: Mapping[str, str]) -> bool:
    """Whether this process was started by `job.sbatch`, which runs the controller itself."""
    if not {"SLURM_OOM_KILL_STEP", "PERDURE_RUN_DIR"} <= environ.keys():
        return False
    return os.path.exists(Path(environ["PERDURE_RUN_DIR"], "started"))


def _expects_controller(args: argparse.Namespace, environ: Mapping[str, str], run_dir: Path) -> bool:
    """Whether the user's script is known to start the controller, as job.sbatch is by these traces.

    Its oldest releases do not export SLURM_OOM_KILL_STEP, and are treated like any script; see `step_controller.py`.
    """
    # With its own --run-dir, a step belongs to the script only if that names the script's directory.
    is_ours = is_in_generated_script(environ) and (not args.run_dir or os.path.exists(run_dir / "started"))
    return args.external_controller or is_ours


def join_allocation(
    args: argparse.Namespace,
    environ: Mapping[str, str],
    place: AgentIdentity,
    settings: Settings,
    run_dir: Path,
    way: joining.Joining,
) -> Membership | None:
    """Register this agent's launch. Returns None if it needs no entry. Raises ConfigurationError."""
    launch = None if way.is_external else describe_launch(args, environ, place, settings, run_dir)
    if launch is None:
        return None
    registry = LaunchRegistry(run_dir)
    entry = _register(registry, launch, settings, is_needed=not way.address)
    if entry is None:
        return None
    index, sibling = entry
    is_first_step = in_slurm_step(environ) and sibling.launch.key == launch.key
    has_leader = place.alone or torchrun_options.names_leader(args) or launch.is_partial or sibling.is_external
    if not is_first_step or has_leader or _expects_controller(args, environ, run_dir):
        return Membership(registry, index, sibling, starts_controller=False)
    node = environ.get("SLURM_NODEID", "")
    turn = int(node) if node.isdecimal() and int(node) <= TAKEOVER_NODES and place.order and not place.local_id else 0
    takeover_delay_s = turn * TAKEOVER_DELAY_FACTOR * settings.takeover_timeout if turn and not way.address else 0.0
    return Membership(registry, index, sibling, place.order == 0, takeover_delay_s)


def _register(
    registry: LaunchRegistry, launch: Launch, settings: Settings, *, is_needed: bool
) -> tuple[int, Sibling] | None:
    """Enter a launch, and return its sibling with the index. Raises ConfigurationError, RunDirectoryOutage.

    is_needed: False for a node that joins by address. It needs no run directory, and gets None if that is unusable.
    """
    run_dir = registry.run_dir
    outage_s = 0.0
    if is_needed:
        outage_s = settings.forming_timeout

    def enter() -> tuple[int, Sibling] | str | None:
        """Return the entry, or else why the launch is refused."""
        try:
            return despite_outages(partial(registry.enter, launch), run_dir, outage_s)
        except DirectoryTaken as error:
            return f"{error} is running in it, and {launch.key} is another job"
        except RunDirectoryOutage as error:
            if is_needed:
                return Outage(error)
        except (RunDirectoryError, *REGISTRY_ERRORS) as error:
            if is_needed:
                return str(error)
        return None

    timeout_s = max(REGISTER_S, outage_s + TRIAL_S)
    result = within(timeout_s, enter, Outage(f"the run directory {run_dir} has not responded for {timeout_s:g} s"))
    if isinstance(result, Outage):
        raise RunDirectoryOutage(result)
    if isinstance(result, str):
        fix = "give each job a usable directory of its own, with --run-dir or --job"
        fix += "; to add nodes to a running job, pass its --job with the same settings and command"
        raise refusal(f"run directory {run_dir}", f"the run directory cannot be used: {result}", fix)
    return result
