"""What an agent's health check finds on a simulated node."""

from __future__ import annotations

from msgspec.structs import replace

from perdure.protocol.names import AgentName
from perdure.protocol.reports.node_health import HealthFinding, NodeHealth, Problem

from .cluster import Node


class HealthCheck:
    """The checks of one agent, which compare the node with its state when the agent started."""

    def __init__(self, agent: AgentName, node: Node) -> None:
        self._agent = agent
        self._node = node
        self._inherited = list(node.gpu_findings)
        self._was_active = node.port.is_active
        self._link_downs = node.port.link_downs

    def report(self, round: int) -> NodeHealth:
        return NodeHealth(self._agent, round, (*self._check_gpus(), *self._check_port()))

    def _check_gpus(self) -> list[HealthFinding]:
        """No process gets a context on a GPU that was broken at the start, so its slot is only a guess."""
        return [
            replace(finding, problem=Problem.SUSPECT_GPU) if finding in self._inherited else finding
            for finding in self._node.gpu_findings
        ]

    def _check_port(self) -> list[HealthFinding]:
        port = self._node.port
        findings = []
        if port.link_downs > self._link_downs:
            findings.append(HealthFinding(Problem.LINK_FLAP, "the link of mlx5_0 port 1 went down", 0))
        self._link_downs = port.link_downs
        if self._was_active and not port.is_active:
            findings.append(HealthFinding(Problem.MINOR, "the link of mlx5_0 port 1 is down", 0))
        return findings
