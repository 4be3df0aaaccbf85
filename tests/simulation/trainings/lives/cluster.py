"""The site: a pool of nodes, and a scheduler that hands them out and honours the job's exclusions."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING

from perdure.protocol.reports.node_health import HealthFinding

if TYPE_CHECKING:
    from .catalogue import Incident

POOL_SIZE = 64
ALLOCATION_SIZE = 17
RANKS_PER_NODE = 2
"""The fewest with which a node differs from a rank."""
WORLD_SIZE = 16 * RANKS_PER_NODE
REPAIR_S = 86_400.0
"""The site repairs a node once the job has not held it for this long."""
FULL_RATE = 400


@dataclass(eq=False)
class Port:
    """An InfiniBand port. `rate` is in Gb/s. From `flaps_since` on, it goes down briefly every `flap_interval_s`."""

    rate: int = FULL_RATE
    down_until: float = 0.0
    cause: Incident | None = None
    """The incident that keeps it down until then."""
    link_downs: int = 0
    """How often `go_down` was called."""
    flaps_since: float = math.inf
    flap_interval_s: float = math.inf

    def go_down(self, cause: Incident) -> None:
        if cause.ends_at > self.down_until:
            self.down_until = cause.ends_at
            self.cause = cause
        self.link_downs += 1

    def count_flaps(self, now: float) -> int:
        if now < self.flaps_since:
            return 0
        return 1 + int((now - self.flaps_since + 1e-6) / self.flap_interval_s)


def _new_ports() -> list[Port]:
    return [Port() for _ in range(RANKS_PER_NODE)]


@dataclass(eq=False)
class Node:
    """One machine.

    defects: the incidents that last until it is repaired.
    ports: that of each GPU.
    gpu_findings: what NVML shows.
    is_down: the scheduler does not hand it out, because it is lost.
    silent_until: when its Ethernet works again. Slurm hands out no node that does not respond.
    released_at: when the job has last held it.
    """

    name: str
    address: str
    defects: list[Incident] = field(default_factory=list)
    ports: list[Port] = field(default_factory=_new_ports)
    gpu_findings: list[HealthFinding] = field(default_factory=list)
    is_down: bool = False
    silent_until: float = 0.0
    released_at: float = 0.0

    def __repr__(self) -> str:
        return self.name

    def responds(self, now: float) -> bool:
        return not self.is_down and now >= self.silent_until

    def inactive_ports(self, now: float) -> list[Port]:
        return [port for port in self.ports if now < port.down_until]

    def repair(self) -> None:
        self.defects.clear()
        self.gpu_findings.clear()
        # A repair does not end the reboot of a switch.
        self.ports = [
            Port(down_until=port.down_until, cause=port.cause) if port.down_until < math.inf else Port()
            for port in self.ports
        ]
        self.is_down = False


class Scheduler:
    """Slurm, for one job. A requeued job gets its nodes again, except for the share `churn` that other jobs take."""

    def __init__(self, chance: Random, churn: float) -> None:
        self._chance = chance
        self._churn = churn
        self.pool = [Node(f"node{number:02}", f"10.0.0.{number + 1}") for number in range(POOL_SIZE)]
        self.allocation: list[Node] = []
        self.excluded: list[Node] = []
        """The job's `ExcNodeList`, which only grows."""

    def earliest_start(self, now: float) -> float:
        """Return when enough nodes respond."""
        return max(now, sorted(node.silent_until for node in self._usable())[ALLOCATION_SIZE - 1])

    def allocate(self, now: float) -> list[Node]:
        """Start the job. Slurm prefers the first nodes of the pool, so a node that the job has left can come back."""
        for node in self.pool:
            if node not in self.allocation and now >= node.released_at + REPAIR_S:
                node.repair()
        usable = [node for node in self._usable() if now >= node.silent_until]
        free = [node for node in usable if self._chance.random() >= self._churn]
        if len(free) < ALLOCATION_SIZE:
            free = usable
        self.allocation = free[:ALLOCATION_SIZE]
        return self.allocation

    def release(self, now: float) -> None:
        for node in self.allocation:
            node.released_at = now

    def exclude(self, names: Collection[str]) -> list[Node]:
        """Exclude the nodes that the job can do without, as `launchers/requeue.sh` does, and return them."""
        before = len(self.excluded)
        for node in self.pool:
            if node.name not in names or node in self.excluded:
                continue
            if node.is_down or len(self._usable()) > ALLOCATION_SIZE:
                self.excluded.append(node)
        return self.excluded[before:]

    def _usable(self) -> list[Node]:
        return [node for node in self.pool if not node.is_down and node not in self.excluded]
