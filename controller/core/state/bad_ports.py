"""What the nodes' network ports have shown, apart from the doubts about nodes; see `policies/nodes/bad_ports.py`."""

import msgspec

from ....protocol.reports.node_health import ActivePort


class BadPorts(msgspec.Struct):
    outage_round: int | None = None
    """The latest round in which the ports of many nodes have failed together."""
    beyond_outage: list[str] = []
    """The few nodes that had no port left in the latest failed round, while many others had lost some."""
    at_start: dict[str, tuple[ActivePort, ...]] = {}
    """The ports that were active when each node joined the job."""
    is_compared: bool = True
    """Whether the nodes have been compared since the last one joined."""
