"""One allocation of the job: the real core and history, the agents, and the time limit."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from perdure.controller.core.job import Job
from perdure.controller.core.policies.nodes import early_loss
from perdure.controller.core.state.commands import AskSlurm, Finished, Log, SendDirective
from perdure.controller.core.state.events import (
    CLOCK,
    AbortIgnored,
    AllocationEnds,
    Event,
    Opened,
    Silent,
    SlurmAnswered,
    StopAsked,
    Tick,
)
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.core.state.wording import NEAR_TIME_LIMIT
from perdure.controller.history.attempt import AttemptHistory
from perdure.controller.history.recorder import HistoryRecorder
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import Directive

from ...clockwork import Alarm, Clockwork
from .agent import Agent
from .cluster import ALLOCATION_SIZE, Node
from .rounds import Round

if TYPE_CHECKING:
    from .life import Life

TIME_LIMIT_S = 4 * 3600.0
RECONNECT_S = 5.0
"""The most time that an agent needs to reconnect after an outage."""
KILL_WAIT_S = 30.0
"""Slurm's default for the time from the limit to SIGKILL, in which the README's script can still requeue the job."""


class Attempt:
    """The controller runs on the first node. Messages take a moment, and only an outage of the Ethernet delays them."""

    def __init__(self, life: Life, nodes: list[Node], past: AttemptCarryover, clock: Clockwork) -> None:
        self.life = life
        self.clock = clock
        self.settings = life.settings
        self.number = len(life.histories) + 1
        self.ends_at = clock.now + TIME_LIMIT_S
        self.round: Round | None = None
        self.is_quiet = self.number > 1
        """Whether the attempt follows another, and no incident has begun or struck in it."""
        self.has_reached_limit = False
        self.end: Finished | None = None
        self.epoch = life.epoch
        """A controller reads the time of day only at its start."""
        self.job = Job()
        self.history: AttemptHistory | None = None
        self._recorder = HistoryRecorder(self.job)
        self._alarm = Alarm(clock, partial(self.decide, Tick()))
        self.agents = [Agent(self, node, order) for order, node in enumerate(nodes)]
        self._by_name = {agent.name: agent for agent in self.agents}
        opened = Opened(
            "job", self.number, 1, ALLOCATION_SIZE, self.settings, self.epoch + clock.now, life.sources, past,
            node=nodes[0].name, is_in_slurm=True,
            is_requeued=True,
        )  # fmt: skip
        self.decide(opened)
        self._announce_limit()

    def run(self) -> None:
        """Run until the job has ended, or Slurm kills it."""
        while self.end is None and self.clock.step(self.ends_at + KILL_WAIT_S):
            pass

    def round_of(self, directive: Directive) -> Round:
        if self.round is None or self.round.index < directive.round:
            self.round = Round(self, directive)
        return self.round

    # ---- the controller ---------------------------------------------------------------------------------------

    def decide(self, event: Event) -> None:
        if self.end is not None:
            return
        now = self.clock.now
        commands = self.job.on(event, now)
        for record in self._recorder.decided((event,), commands, self.epoch + now):
            if self.history is None:
                self.history = AttemptHistory(Path("run"), record)
            else:
                self.history.add(record)
        for command in commands:
            if type(command) is SendDirective:
                self._by_name[command.agent].direct(command.directive)
            elif type(command) is Log:
                self._log(command)
            elif type(command) is Finished:
                self.end = command
            elif type(command) is AskSlurm:
                self.clock.after(0.1, partial(self.decide, SlurmAnswered(command.code, None)))
        self._alarm.set(self.job.deadline())

    def _log(self, line: Log) -> None:
        if line.level != "debug" and line.event != "agent":
            self.clock.say("LOG", f"{line.event}: {line.text.partition(chr(10))[0]}")
        self.life.oracle.check_line(line)

    def lose(self, node: Node) -> None:
        """Cut a node's power. The controller notices that as `controller/receiver.py` does."""
        agent = self._by_name[node.name]
        agent.is_alive = False
        self._watch_silence(agent, self.clock.now, None)

    def cut_off(self, nodes: list[Node], until: float) -> None:
        """Let no message of these nodes pass `until` that time. Their last heartbeats are seconds apart."""
        chance = self.clock.chance
        now = self.clock.now
        agents = [self._by_name[node.name] for node in nodes]
        for agent in agents:
            agent.cut_off_at = now
            since = now - chance.uniform(0.0, self.settings.heartbeat_interval)
            self.clock.at(since + self.settings.heartbeat_timeout, partial(self._find_silent, agent, since))
            self.clock.at(until + chance.uniform(0.0, RECONNECT_S), agent.reconnect)
        self._watch_abort(agents, now, None)

    def _find_silent(self, agent: Agent, since: float) -> None:
        if agent.cut_off_at is None:
            return
        # The controller's roll call has shown which other agents are silent.
        silent = (other for other in self.agents if other.cut_off_at is not None and other is not agent)
        overdue = tuple(other.name for other in silent if self.job.state.roster.agents[other.name].attached)
        step = self.round.pinged_step if self.round else -1
        self.decide(Silent(agent.name, self.clock.now - since, step, overdue))

    def _watch_abort(self, agents: list[Agent], since: float, aborted_at: float | None) -> None:
        now = self.clock.now
        if now - since >= self.settings.heartbeat_timeout:
            return
        limit_s = early_loss.limit_s(self.job.state)
        if limit_s is not None:
            aborted_at = aborted_at or now
            if now - aborted_at >= limit_s:
                self.decide(AbortIgnored(tuple(agent.name for agent in agents), now - aborted_at))
        self.clock.after(2.0, partial(self._watch_abort, agents, since, aborted_at))

    def _watch_silence(self, agent: Agent, since: float, aborted_at: float | None) -> None:
        now = self.clock.now
        step = self.round.pinged_step if self.round else -1
        if now - since >= self.settings.heartbeat_timeout:
            self.decide(Silent(agent.name, now - since, step))
            return
        limit_s = early_loss.limit_s(self.job.state)
        if limit_s is not None:
            aborted_at = aborted_at or now
            if now - aborted_at >= limit_s:
                self.decide(AbortIgnored((agent.name,), now - aborted_at, step))
        self.clock.after(2.0, partial(self._watch_silence, agent, since, aborted_at))

    # ---- the time limit ---------------------------------------------------------------------------------------

    def _announce_limit(self) -> None:
        self.decide(AllocationEnds(self.ends_at - self.clock.now))
        self.clock.at(self.ends_at - self.settings.preempt_time, self._reach_limit)

    def _reach_limit(self) -> None:
        """Stop the job. A quiet attempt goes on instead, and so stands for the quiet ones that would follow it."""
        is_training = self.round is not None and self.round.is_training
        if self.is_quiet and is_training and not self.life.expects_incident_near(self.ends_at):
            self.ends_at += TIME_LIMIT_S
            self._announce_limit()
            return
        self.has_reached_limit = True
        self.decide(StopAsked(int(ExitCode.REQUEUE), NEAR_TIME_LIMIT, CLOCK))
