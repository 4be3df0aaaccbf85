"""What an agent's health check finds on a simulated node. The agent's own code reads the ports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePath

from msgspec.structs import replace

from perdure.protocol.names import NO_ROUND, AgentName
from perdure.protocol.reports.node_health import Damage, HealthFinding, HealthUpdate, NodeHealth, Problem
from perdure.worker_runtime.agent.health import infiniband
from perdure.worker_runtime.agent.health.checks import EVENT_AGE_S
from perdure.worker_runtime.agent.health.returned_ports import NcclUse, Process, ReturnedPorts
from perdure.worker_runtime.agent.health.updates import HealthUpdates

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
    """The checks of one agent: at its start, after each fault, and during training."""

    def __init__(self, agent: AgentName, node: Node, clock: Clockwork) -> None:
        self._agent = agent
        self._node = node
        self._clock = clock
        self._inherited = list(node.gpu_findings)
        self._ports = [
            infiniband.Port(SysfsPath(port, clock, (PurePath("ports"), PurePath(f"mlx5_{index}"))))
            for index, port in enumerate(node.ports)
        ]
        self._updates = HealthUpdates(agent)
        self._returned_ports = ReturnedPorts()
        self._returned: tuple[str, ...] = ()
        self.flaps: dict[HealthFinding, float] = {}
        """When each flap was found that has been neither reported nor outlasted by the training."""

    def report(self, round: int) -> NodeHealth:
        conditions = self._check(round)
        findings = (*self.flaps, *conditions)
        self.flaps = {}
        self._updates.note_reported(findings)
        active = None
        if round == NO_ROUND:
            active = tuple(filter(None, (port.describe() for port in self._ports)))
        return NodeHealth(self._agent, round, findings, ports=active)

    def poll_ports(self, processes: Mapping[Process, NcclUse]) -> None:
        down = {port.name for port in self._ports if not port.poll()}
        self._returned = self._returned_ports.update(down, processes, self._clock.now)

    def update(self, round: int, step: int, *, is_training: bool) -> HealthUpdate | None:
        """Return what has changed since the last report. The rank of a broken GPU has raised its error by then."""
        if is_training:
            self.flaps = {flap: at for flap, at in self.flaps.items() if at > self._clock.now - EVENT_AGE_S}
        update = self._updates.news(self._check(round), round, {}, self._clock.now, self._returned)
        return update and replace(update, step=step)

    def _check(self, round: int) -> list[HealthFinding]:
        findings = [self._assign(finding, round) for finding in self._node.gpu_findings]
        for index, port in enumerate(self._ports):
            for problem, text in port.check():
                finding = HealthFinding(problem, text, index)
                if problem is Problem.LINK_FLAP:
                    self.flaps[finding] = self._clock.now
                else:
                    findings.append(finding)
        return findings

    def _assign(self, finding: HealthFinding, round: int) -> HealthFinding:
        """A GPU's slot is only a guess until a process has a context. None gets one after an earlier fatal error."""
        has_context = round != NO_ROUND and (finding not in self._inherited or finding.damage is Damage.NONE)
        if finding.problem is Problem.BROKEN_GPU and not has_context:
            return replace(finding, problem=Problem.SUSPECT_GPU)
        return finding
