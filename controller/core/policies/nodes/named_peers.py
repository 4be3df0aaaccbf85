"""Finds the node that NCCL's error names as the other end of a failed connection.

NCCL prints a socket as `10.0.0.5<47811>` or `node5<47811>`. The address is that of the interface with which NCCL has
set up the connection, which need not be the one that perdure uses. So each agent reports all of its addresses.
"""

import re

from .....protocol.host.grouping import grouped
from ...state.roster import Roster

_SOCKET = re.compile(r"([\w.:-]+)(?:%[\w.-]+)?<\d+>")
"""An IPv6 address may be followed by its zone."""


class PeerNames:
    """The addresses and names of a job's nodes. One that several nodes have, such as Docker's bridge, names none."""

    def __init__(self, roster: Roster) -> None:
        agents = roster.agents.values()
        pairs = {
            (name, agent.node) for agent in agents for name in (agent.node, agent.host, agent.address, *agent.addresses)
        }
        self._nodes = {name: nodes[0] for name, nodes in grouped(pairs).items() if len(nodes) == 1}

    def peer_in(self, message: str, reporter: str) -> str | None:
        """Return the first node other than `reporter` whose socket `message` names."""
        for name in _SOCKET.findall(message):
            short_name = name.partition(".")[0]
            node = self._nodes.get(name) or self._nodes.get(short_name)
            if node is not None and node != reporter:
                return node
        return None
