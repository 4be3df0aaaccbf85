"""What an agent's health check finds on a simulated node. The agent's own code reads the ports."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import PurePath

from msgspec.structs import replace

from perdure.protocol.names import NO_ROUND, AgentName
from perdure.protocol.reports.node_health import HealthFinding, NodeHealth, Problem
from perdure.worker_runtime.agent.health import infiniband

from ...clockwork import Clockwork
from .cluster import Node, Port

MOST_LINK_DOWNS = 255


@dataclass
class SysfsPath:
    """Stands in for the directory of a port in sysfs, or for its `file`."""

    port: Port
    clock: Clockwork
    parents: tuple[PurePath, PurePath]
    file: str = ""
    name = "1"

    def __truediv__(self, file: str) -> SysfsPath:
        return SysfsPath(self.port, self.clock, self.parents, file)

    def exists(self) -> bool:
        return True

    def read_text(self) -> str:
        port = self.port
        if self.file == "state":
            return "4: ACTIVE\n" if self.clock.now >= port.down_until else "1: DOWN\n"
        if self.file == "rate":
            return f"{port.rate} Gb/sec\n"
        assert self.file == "counters/link_downed", self.file
        link_downs = port.link_downs + port.count_flaps(self.clock.now)
        return f"{min(link_downs, MOST_LINK_DOWNS)}\n"


class HealthCheck:
    """The checks of one agent, at its start and after each fault."""

    def __init__(self, agent: AgentName, node: Node, clock: Clockwork) -> None:
        self._agent = agent
        self._node = node
        self._inherited = list(node.gpu_findings)
        self._ports = [
            infiniband.Port(SysfsPath(port, clock, (PurePath("ports"), PurePath(f"mlx5_{index}"))))
            for index, port in enumerate(node.ports)
        ]

    def report(self, round: int) -> NodeHealth:
        findings = self._check_gpus()
        for index, port in enumerate(self._ports):
            findings += [HealthFinding(problem, text, index) for problem, text in port.check()]
        active = None
        if round == NO_ROUND:
            active = tuple(filter(None, (port.describe() for port in self._ports)))
        return NodeHealth(self._agent, round, tuple(findings), ports=active)

    def _check_gpus(self) -> list[HealthFinding]:
        """No process gets a context on a GPU that was broken at the start, so its slot is only a guess."""
        return [
            replace(finding, problem=Problem.SUSPECT_GPU) if finding in self._inherited else finding
            for finding in self._node.gpu_findings
        ]
