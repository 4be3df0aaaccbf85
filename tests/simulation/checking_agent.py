"""A simulated agent that checks its node's health."""

from perdure.protocol.names import NO_ROUND
from perdure.protocol.reports.node_health import NodeHealth

from .agents import SimAgent


class CheckingAgent(SimAgent):
    """Reports its node's health when it joins, and after each failed round."""

    checked = None

    def _obey(self, incarnation, directive):
        if self.checked is None:
            self.checked = NO_ROUND
            self._report(NO_ROUND)
        super()._obey(incarnation, directive)
        if directive.has_failed and directive.round > self.checked:
            self.checked = directive.round
            self.clock.after(self.clock.chance.choice((0.001, 0.1, 2.0)), lambda: self._report(directive.round))

    def _report(self, round):
        world = self.world
        self.push(NodeHealth(self.name, round, world.findings.get(self.node, ()), world.racks[self.node]))
