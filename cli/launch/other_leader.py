"""Lets a second controller, such as that of a node that has returned, wait while another one leads the job.

The leader's heartbeat is in the run directory, so it stops when the leader's mount stalls. That leader still has its
agents, and a takeover would lose its node. So it counts as alive while it answers at its address, for as long as the
agents would wait for it. An agent that cannot reach the leader starts a failover controller by itself.
"""

import socket
import time

from ...controller.journal.leadership import STALE_S, live_leader
from ...controller.journal.run_directory import RunDirectory
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.settings import Settings
from ...protocol.transport.wire import WireError, split_address
from ..printing import print_note


def wait_for_its_end(directory: RunDirectory, attempt: int, settings: Settings) -> None:
    """Return once `attempt` has ended or has lost its controller."""
    watch_s = max(STALE_S, min(settings.takeover_timeout, settings.heartbeat_timeout))
    silent_since: float | None = None
    while directory.unfinished_attempt() <= attempt:
        if live_leader(directory.path, attempt, watch_s):
            silent_since = None
            continue
        if directory.verdict.exists() or not _answers(directory):
            return
        if silent_since is None:
            silent_since = time.monotonic()
            print_note("controller", "the leading controller writes no heartbeat, but still answers; waiting for it")
        if time.monotonic() - silent_since > settings.controller_timeout:
            return
        time.sleep(STALE_S)


def _answers(directory: RunDirectory) -> bool:
    """Whether the leader sends ZeroMQ's greeting. The kernel would also accept the connection for a frozen process."""
    try:
        endpoint = Endpoint.read(directory.endpoint)
        if endpoint is None:
            return False
        with socket.create_connection(split_address(endpoint.address), STALE_S) as connection:
            return bool(connection.recv(1))
    except (OSError, EndpointError, WireError):
        return False
