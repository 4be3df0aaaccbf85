"""One allocation of the job: its controllers, its agents, and the time limit."""

from __future__ import annotations

from typing import TYPE_CHECKING

from perdure.controller.core.state.commands import Finished
from perdure.controller.core.state.events import CLOCK, AllocationEnds, Opened, StopAsked
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.core.state.wording import NEAR_TIME_LIMIT
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Directive

from ...clockwork import Clockwork
from .agent import Agent
from .cluster import ALLOCATION_SIZE, Node
from .controller import Controller
from .rounds import Round

if TYPE_CHECKING:
    from .life import Life

TIME_LIMIT_S = 4 * 3600.0
RECONNECT_S = 5.0
"""The most time that an agent needs to reconnect after an outage."""
FIND_CONTROLLER_S = 1.0
"""The most time that an agent needs to find a new controller."""
KILL_WAIT_S = 30.0
"""Slurm's default for the time from the limit to SIGKILL, in which the README's script can still requeue the job."""


class Attempt:
    """The first controller runs on the first node. Messages take a moment, unless an agent is cut off."""

    def __init__(self, life: Life, nodes: list[Node], past: AttemptCarryover, clock: Clockwork) -> None:
        self.life = life
        self.clock = clock
        self.settings = life.settings
        self.number = life.attempt_count
        self.ends_at = clock.now + TIME_LIMIT_S
        self.round: Round | None = None
        self.is_quiet = self.number > 1
        """Whether the attempt follows another, and no incident has begun or struck in it."""
        self.has_reached_limit = False
        self.end: Finished | None = None
        self.epoch = life.epoch
        """A controller reads the time of day only at its start."""
        self.controller = Controller(self, nodes[0])
        self.agents = [Agent(self, node, order) for order, node in enumerate(nodes)]
        self.by_name = {agent.name: agent for agent in self.agents}
        self._past = past
        self._open()
        self._await_limit()

    def run(self) -> None:
        """Run until the job has ended, or Slurm kills it."""
        while self.end is None and self.clock.step(self.ends_at + KILL_WAIT_S):
            pass

    def round_of(self, directive: Directive) -> Round:
        if self.round is None or self.round.index < directive.round:
            self.round = Round(self, directive)
        return self.round

    def _open(self) -> None:
        controller = self.controller
        opened = Opened(
            "job", self.number, controller.incarnation, ALLOCATION_SIZE, self.settings, self.epoch + self.clock.now,
            self.life.sources, self._past, node=controller.node.name, is_in_slurm=True, is_requeued=True,
        )  # fmt: skip
        controller.decide(opened)
        controller.decide(AllocationEnds(self.ends_at - self.clock.now))

    # ---- lost and silent nodes --------------------------------------------------------------------------------

    def lose(self, node: Node) -> None:
        """Cut a node's power. If it has the controller, the agents notice that as a silence."""
        node.is_down = True
        self.by_name[node.name].cut_off()
        self.controller.watch_sessions()
        if node is self.controller.node:
            for agent in self.agents:
                agent.cut_off()
            self.clock.after(self.settings.heartbeat_timeout + self.settings.takeover_timeout, self._fail_over)

    def _fail_over(self) -> None:
        """Start a controller on the first node that reaches the run directory."""
        node = next((agent.node for agent in self.agents if agent.node.responds(self.clock.now)), None)
        if node is None:
            self.clock.after(self.settings.takeover_timeout, self._fail_over)
            return
        self.epoch = self.life.epoch
        self.controller = Controller(self, node, self.controller)
        self._open()
        for agent in self.agents:
            self.clock.after(self.clock.chance.uniform(0.0, FIND_CONTROLLER_S), agent.reconnect)
        if self.has_reached_limit:
            self._stop()
        if self.round is not None and self.round.is_training:
            self.controller.measure_steps(self.round)

    def cut_off(self, nodes: list[Node], until: float) -> None:
        """Let no message of these nodes pass `until` that time. Their last heartbeats are seconds apart."""
        chance = self.clock.chance
        for node in nodes:
            node.silent_until = max(node.silent_until, until)
            agent = self.by_name[node.name]
            agent.cut_off(ago_s=chance.uniform(0.0, self.settings.heartbeat_interval))
            self.clock.at(until + chance.uniform(0.0, RECONNECT_S), agent.reconnect)
        self.controller.watch_sessions()

    # ---- the time limit ---------------------------------------------------------------------------------------

    def _await_limit(self) -> None:
        self.clock.at(self.ends_at - self.settings.preempt_time, self._reach_limit)

    def _reach_limit(self) -> None:
        """Stop the job. A quiet attempt goes on instead, and so stands for the quiet ones that would follow it."""
        is_training = self.round is not None and self.round.is_training
        if self.is_quiet and is_training and not self.life.expects_incident_near(self.ends_at):
            self.ends_at += TIME_LIMIT_S
            self.controller.decide(AllocationEnds(self.ends_at - self.clock.now))
            self._await_limit()
            return
        self.has_reached_limit = True
        self._stop()

    def _stop(self) -> None:
        self.controller.decide(StopAsked(int(ExitCode.REQUEUE), NEAR_TIME_LIMIT, CLOCK))
