"""An agent's answers to the test of the nodes in pairs, from the true state of both nodes and the path between them."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from perdure.protocol.reports.pair_test import EndResult, EndState, LinkEnd, PairOrder, PairReport

if TYPE_CHECKING:
    from .agent import Agent

START_S = 10.0
"""How long a process takes to import torch and to create its CUDA context."""
REDUCE_S = 3.0
PORT = 9100


class PairTester:
    """An agent whose ends do not all succeed answers only at the order's limit."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._life = agent.attempt.life
        self.order: PairOrder | None = None

    def follow(self, order: PairOrder | None) -> None:
        if order != self.order:
            self.order = order
            if order is not None:
                self._agent.clock.after(START_S if order.is_start else REDUCE_S, partial(self._finish, order))

    def _finish(self, order: PairOrder) -> None:
        if order is not self.order:
            return
        results = tuple(map(self._start if order.is_start else self._reduce, order.ends))
        report = PairReport(self._agent.name, order.trial, results, order.is_start)
        if any(result.error for result in results):
            left_s = order.limit_s - (START_S if order.is_start else REDUCE_S)
            self._agent.clock.after(left_s, partial(self._agent.send, report))
        else:
            self._agent.send(report)

    def _start(self, end: LinkEnd) -> EndResult:
        node = self._agent.node
        if self._life.stalled_until(node) > self._agent.clock.now:
            return EndResult(end.link, EndState.BROKEN, error="the process has not started in time")
        if any(defect.denies_context(end.index) for defect in node.defects):
            return EndResult(end.link, EndState.BROKEN, error="the process gets no CUDA context")
        return EndResult(end.link, EndState.READY, PORT)

    def _reduce(self, end: LinkEnd) -> EndResult:
        node = self._agent.node
        peer = self._peer_of(end)
        if any(incident.breaks_nccl(node) for incident in self._life.incidents_on([node])):
            return EndResult(end.link, EndState.BROKEN, error="NCCL cannot set up the GPU")
        if peer is None or self._is_blocked(peer, end.index):
            return EndResult(end.link, EndState.FAILED, error="the all-reduce has timed out")
        return EndResult(end.link, EndState.PASSED)

    def _peer_of(self, end: LinkEnd) -> Agent | None:
        """Return the agent of the link's other end, if that has got its order."""
        for agent in self._agent.attempt.agents:
            order = agent.pair_tester.order
            if agent is self._agent or order is None or order.is_start or order.trial != self.order.trial:
                continue
            if any(other.link == end.link for other in order.ends):
                return agent
        return None

    def _is_blocked(self, peer: Agent, rail: int) -> bool:
        nodes = [self._agent.node, peer.node]
        now = self._agent.clock.now
        if any(not node.responds(now) or node.inactive_ports(now) == node.ports for node in nodes):
            return True
        incidents = self._life.incidents_on(nodes)
        return any(incident.blocks_path(nodes, rail) or incident.breaks_nccl(peer.node) for incident in incidents)
