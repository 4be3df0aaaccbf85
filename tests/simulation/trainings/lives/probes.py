"""Runs the agent's own decisions about probes against the simulated file system."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.protocol.messages.controller_agent import Directive, Phase
from perdure.protocol.names import NO_ROUND
from perdure.protocol.reports.probes import ProbeReport
from perdure.worker_runtime.agent.machine.actions import ProbeDirectory
from perdure.worker_runtime.agent.machine.gathering import Outbox
from perdure.worker_runtime.agent.machine.probes import DirectoryProbes

from ...clockwork import Alarm

if TYPE_CHECKING:
    from .agent import Agent

PROBE_S = 0.001


class Probes:
    """Also stands in for the `DesiredState` and the `ControllerWatch` that `DirectoryProbes` reads."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._clock = agent.clock
        self.settings = agent.attempt.settings
        self.directive = Directive(NO_ROUND, Phase.HOLD)
        self._outbox = Outbox()
        self._probes = DirectoryProbes(agent.name, ("/workspace",), self, self, self._outbox)
        self._alarm = Alarm(agent.clock, self._review)
        self._held: tuple[Callable[[], None], float] | None = None
        """The timeout that waits for the probes, and its length."""
        self._has_stalled = False

    @property
    def is_over(self) -> bool:
        return self.directive.phase is Phase.END

    @property
    def is_connected(self) -> bool:
        since = self._agent.cut_off_at
        return since is None or self._clock.now < since + self.settings.heartbeat_timeout

    def follow(self, directive: Directive) -> None:
        self.directive = directive
        if directive.probe or self._held is not None:
            self._review()

    def repeat_report(self) -> None:
        self._probes.repeat_report()
        self._review()

    def may_expire(self, again: Callable[[], None], *, anew_s: float) -> bool:
        """Return whether a timeout counts. If not, call `again` after the inquiry, or `anew_s` after a stall."""
        if self._probes.may_expire(self._clock.now):
            return True
        self._held = (again, anew_s)
        self._has_stalled = self._probes.is_stalled
        self._review()
        return False

    def _review(self) -> None:
        agent = self._agent
        self._probes.review(self._clock.now)
        for action in self._outbox.flush():
            if isinstance(action, ProbeDirectory):
                returns_at = agent.attempt.life.stalled_until(agent.node) + PROBE_S
                self._clock.at(returns_at, partial(self._note_return, action.directory))
            elif isinstance(action, ProbeReport) and agent.round is not None:
                agent.send(replace(action, step=agent.round.pinged_step))
            else:
                agent.send(action)
        self._alarm.set(self._probes.deadline())
        self._has_stalled |= self._probes.is_stalled
        if self._held is not None and not self._probes.holds_timeouts:
            again, anew_s = self._held
            self._held = None
            self._clock.after(anew_s if self._has_stalled else 0.0, again)

    def _note_return(self, directory: str) -> None:
        self._probes.note_return(directory)
        self._review()
