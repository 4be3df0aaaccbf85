"""Decides which job a launch under Slurm belongs to. Pure.

A *launch* is one start of a job's agents, usually one `srun perdure run`. All launches of an allocation derive the same
job ID and run directory. Launches that follow each other share them, as attempts of one job. Launches that overlap must
not, or their ranks would form one world. A table therefore lists the last launch of each *sibling*: sibling 0 is the
derived job, and the others are `JOB.job2`, `JOB.job3` and so on.

Step IDs do not identify a sibling across a requeue, because background `srun` commands get them in any order. A launch
takes the free sibling whose command line and environment are most like its own.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

COMMANDS_KEPT = 16
"""How many commands a sibling remembers, for a batch script that runs several steps in a row."""


class Launch(msgspec.Struct, frozen=True):
    """What an agent knows about the launch that it is part of."""

    key: str
    """The same for all agents of the launch, and for no other launch."""
    allocation: str
    restarts: int = 0
    """allocation, restarts: SLURM_JOB_ID and SLURM_RESTART_COUNT."""
    agents: int = 1
    address: str = ""
    """The rendezvous address in torchrun's options, if any."""
    command: str = ""
    settings: str = ""
    """command, settings: digests of the ranks' command and of the agent's settings."""
    traits: frozenset[int] = frozenset()
    """Short digests of each argument and environment variable."""
    is_partial: bool = False
    """The options ask for more agents than this step has, so other steps bring the rest."""
    is_named: bool = False
    """The user has named the job, so a step with the same command adds its nodes to it."""
    has_fixed_directory: bool = False
    """The launch can use only sibling 0, for example because the user has chosen the run directory."""
    began: float = 0.0
    """A Unix time."""
    element: str = ""
    """`ARRAYID_INDEX` in a job array, which `squeue` shows instead of `allocation`."""


class Sibling(msgspec.Struct, frozen=True):
    """One job of the allocation, and its last launch."""

    launch: Launch
    commands: tuple[str, ...] = ()
    former_end: float = 0.0
    """`JobEnd.ended` of the exit status that the run directory had when the launch began; 0 if it had none."""
    abandoned_attempt: int = 0
    """The attempt that the previous launch left without an exit status, or 0."""
    is_external: bool = False
    """The user runs `perdure controller` for this launch."""
    is_closed: bool = False
    """The launch is known to be over, although its exit status may have been archived."""


class LaunchTable(msgspec.Struct, frozen=True):
    """The content of `launches/N.json` in the run directory of sibling 0."""

    siblings: tuple[Sibling, ...] = ()
    controller_waits: bool = False
    """The user has started `perdure controller` for the next launch."""
    controller_agents: int = 0
    """The --agents of the user's last controller."""
    version: int = 1

    def with_sibling(self, index: int, sibling: Sibling) -> "LaunchTable":
        return replace(self, siblings=(*self.siblings[:index], sibling, *self.siblings[index + 1 :]))


class DirectoryTaken(Exception):
    """The only run directory that the launch can use belongs to the running launch in `args[0]`."""


def is_requeue_of(launch: Launch, earlier: Launch) -> bool:
    """Whether Slurm has requeued the job since `earlier`, whose remaining agents are then orphans."""
    return launch.allocation == earlier.allocation and launch.restarts > earlier.restarts


def choose_sibling(table: LaunchTable, running: Sequence[int], launch: Launch) -> int:
    """Return the index of the sibling that `launch` joins or takes; the length of the table for a new one.

    Args:
        running: The indices of the siblings whose last launch is still running, in ascending order.

    Raises:
        DirectoryTaken: If the launch has a fixed directory in which another job runs.
    """
    siblings = table.siblings
    own = [index for index, each in enumerate(siblings) if each.launch.key == launch.key]
    joined = [index for index in running if _joins(launch, siblings[index], table)]
    if own or joined:
        return (own or joined)[0]
    if launch.has_fixed_directory and 0 in running:
        raise DirectoryTaken(siblings[0].launch.key)
    if launch.has_fixed_directory or table.controller_waits:
        return 0
    free = (index for index in range(len(siblings)) if index not in running)
    return max(free, key=lambda index: _likeness(launch, siblings[index]), default=len(siblings))


def _joins(launch: Launch, sibling: Sibling, table: LaunchTable) -> bool:
    """Whether `launch` was started to add agents to a running job."""
    first = sibling.launch
    is_awaited = sibling.is_external and table.controller_agents > first.agents
    if launch.address != first.address:
        return False
    if is_awaited or (launch.is_partial and (first.is_partial or launch.address)):
        return True
    if sibling.is_external:  # the controller's settings apply, and a smaller step brings back a node
        is_addition = launch.is_named or launch.agents < first.agents
    else:
        is_addition = launch.is_named and launch.settings == first.settings
    return launch.command == first.command and (launch.is_partial or is_addition)


def _likeness(launch: Launch, sibling: Sibling) -> tuple[bool, bool, int]:
    last = sibling.launch
    return launch.allocation == last.allocation, launch.command in sibling.commands, -len(launch.traits ^ last.traits)


def begin_launch(table: LaunchTable, index: int, launch: Launch, former_end: float, unfinished: int) -> LaunchTable:
    """Return the table in which `launch` has taken the sibling `index`.

    Args:
        former_end: See `Sibling`.
        unfinished: The attempt without an exit status in the sibling's run directory, or 0.
    """
    last = table.siblings[index] if index < len(table.siblings) else None
    is_awaited = table.controller_waits and index == 0
    is_external = is_awaited or (last is not None and last.launch.key == launch.key and last.is_external)
    commands = tuple(dict.fromkeys((launch.command, *(last.commands if last else ()))))[:COMMANDS_KEPT]
    abandoned = unfinished if last is not None and not is_external else 0
    table = replace(table, controller_waits=table.controller_waits and not is_awaited)
    return table.with_sibling(index, Sibling(launch, commands, former_end, abandoned, is_external))
