"""Lets a launch with another command begin a new attempt, if the unfinished attempt in its run directory was killed.

A journal without an exit status does not show whether the attempt's ranks still train. If they do, the new controller
is a failover, and must continue that journal. But a continued attempt ignores all that applies only at a start, such as
`ckpt_step` and `save`.

Rules:
1. An unchanged command continues the journal, because restarted pods repeat their command. It does not if the attempt's
   checkpoints are out of sight, because only a new attempt waits for them (`core/agents/missing_save.py`).
2. Otherwise the launch first listens for agents without accepting any. One agent that an
   earlier controller has accepted shows that the attempt is alive.
3. The attempt was killed if new agents have replaced all of its own, or if none has called within `heartbeat_timeout`.
   It is then archived, as for a requeue. The training's record keeps an unchanged `ckpt_step` from applying again.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

import trio

from ..protocol.arguments import digest_of
from ..protocol.exit_codes import ExitCode
from ..protocol.host.process_id import this_process
from ..protocol.messages.codec import BadMessage, OtherVersion, decode_from_agent, unpack
from ..protocol.messages.controller_agent import Hello
from ..protocol.names import AgentName
from ..protocol.run_files.endpoint import Endpoint, EndpointError
from ..protocol.run_files.keys import JobKeys
from ..protocol.run_files.verdict import JobEnd
from ..protocol.settings import KNOBS, Settings
from ..protocol.transport.router import AuthenticatedRouter
from ..protocol.transport.wire import Received
from .core.job import Job
from .core.state.job_state import JobState
from .journal.format import JournalError
from .journal.leadership import read_heartbeats
from .journal.replay import replay, require_own_journal
from .journal.run_directory import RunDirectory

RECONNECT_S = 5.0
"""The time for an agent to find the new endpoint and connect to it."""


class Launch(NamedTuple):
    """The values of a new launch's command.

    agents: The number of agents, or 0 if it is unknown.
    slots, arguments: `--nproc`, and the digest of the script's arguments. None for `perdure controller`.
    """

    job: str
    settings: Settings
    agents: int
    slots: int | None = None
    arguments: str | None = None


class Listening(NamedTuple):
    """How agents reach the launch's controller; see `AuthenticatedRouter`."""

    keys: JobKeys | None
    host: str
    port: int
    advertise: str


def archive_if_killed(
    directory: RunDirectory,
    launch: Launch,
    listening: Callable[[], Listening],
    lacks_checkpoints: Callable[[tuple[str, ...]], bool],
) -> str | None:
    """Apply the rules to the unfinished attempt, and return why it was archived, if so. The caller holds the lease.

    Args:
        lacks_checkpoints: Tells whether none of the given directories shows a checkpoint.
    """
    earlier = Job()
    try:
        require_own_journal(directory.journal, launch.job)
        replay(directory.journal, earlier)
    except JournalError:
        return None  # the controller decides about a journal that it cannot continue
    committed = earlier.state.committed_step
    if changed := changed_values(earlier.state, launch):
        difference = f"a new launch has changed {', '.join(changed)}"
    elif committed is not None and lacks_checkpoints((committed.home, *committed.others)):
        difference = f"this node finds no checkpoint in {committed.home}"
    else:
        return None
    heartbeats = read_heartbeats(directory.path)
    try:
        is_alive = trio.run(_call_roll, directory, earlier.state, launch, listening())
    except EndpointError:
        return None  # a running job must get a controller even if the disk is full
    # Locks may not exclude other nodes, so the agents may have started a failover controller meanwhile.
    if is_alive or read_heartbeats(directory.path) != heartbeats:
        return None
    reason = f"attempt {directory.unfinished_attempt()} was killed, and {difference}"
    directory.rotate_finished(JobEnd(ExitCode.CONTROLLER_LOST, reason, reason, time.time(), agents_rejoin=True))
    return reason


def changed_values(earlier: JobState, launch: Launch) -> list[str]:
    """Name the values in which `launch` differs from the command that began the attempt `earlier`."""
    if not earlier.incarnation:
        return []
    changed = [name for name in KNOBS if getattr(earlier.operator.launched, name) != getattr(launch.settings, name)]
    if launch.agents and earlier.expected and launch.agents != earlier.expected:
        changed.append("the number of nodes")
    agents = earlier.roster.agents.values()
    if not agents or launch.slots is None:
        return changed
    if all(len(agent.slots) != launch.slots for agent in agents):
        changed.append("--nproc")
    if all(digest_of(agent.arguments) != launch.arguments for agent in agents):
        changed.append("the script's arguments")
    return changed


async def _call_roll(directory: RunDirectory, earlier: JobState, launch: Launch, listening: Listening) -> bool:
    """Return whether an agent of the attempt `earlier` is alive. Raises EndpointError and WireError."""
    settings = launch.settings
    awaited = max(launch.agents, earlier.roster.agents_not_lost())
    router = AuthenticatedRouter(
        listening.keys,
        host=listening.host,
        port=listening.port,
        advertise=listening.advertise,
        heartbeat_timeout_s=settings.heartbeat_timeout,
        expected_agents=awaited,
    )
    await router.bind()
    endpoint = Endpoint(
        job=launch.job,
        attempt=directory.unfinished_attempt(),
        incarnation=earlier.incarnation,
        address=router.address,
        process=this_process(),
        server_public=listening.keys.server_public if listening.keys else "",
        heartbeat_timeout=settings.heartbeat_timeout,
        port=listening.port,
        network_interface=settings.network_interface,
    )
    try:
        endpoint.publish(directory.endpoint)
    except EndpointError:
        await router.close()
        raise
    async with router.running():
        # If the controller's host has gone silent, its agents notice that only after their own timeout.
        with trio.move_on_after(earlier.settings.heartbeat_timeout + RECONNECT_S):
            return await _has_survivor(router, launch.job, awaited)
    return False


async def _has_survivor(router: AuthenticatedRouter, job: str, awaited: int) -> bool:
    """Return True at the first Hello of an agent that has had a controller, or False after `awaited` new agents."""
    newcomers: set[AgentName] = set()
    while len(newcomers) < awaited:
        for event in await router.events():
            hello = _hello_in(event, job)
            if hello is None:
                continue
            if hello.incarnation:
                return True
            newcomers.add(hello.agent)
    return False


def _hello_in(event: object, job: str) -> Hello | None:
    if not isinstance(event, Received):
        return None
    try:
        envelope = unpack(event.frame)
        message = decode_from_agent(envelope.body)
    except (BadMessage, OtherVersion):
        return None  # the controller refuses it later
    if envelope.job == job and isinstance(message, Hello):
        return message
    return None
