"""What the nodes' network ports have shown; see `policies/nodes/bad_ports.py`."""

from typing import NamedTuple

import msgspec

from ....protocol.names import AgentName
from ....protocol.reports.node_health import ActivePort, HealthFinding


class PortFailure(NamedTuple):
    """The findings about a node's ports that went down.

    round: The round in which that was seen.
    reached: `Budget.counts_from`, and the step beyond which the training has outlasted the failure.
    """

    findings: tuple[HealthFinding, ...]
    round: int
    reached: tuple[int, int]


class BadPorts(msgspec.Struct):
    down: dict[AgentName, PortFailure] = {}
    """The agents that have a port that is down now."""
    blamed: dict[str, PortFailure] = {}
    """The latest failure of each node whose port has failed alone."""
    outage_round: int | None = None
    """The latest round in which the ports of many nodes have failed together."""
    at_start: dict[str, tuple[ActivePort, ...]] = {}
    """The ports that were active when each node joined the job."""
    is_compared: bool = True
    """Whether `degraded` is up to date with `at_start`."""
    degraded: list[str] = []
    """The nodes that have joined with fewer or slower ports than most others, worst first."""
