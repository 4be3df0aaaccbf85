"""One controller process: the real core, and what its shell does with the journal and the sessions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from perdure.controller.core.job import Job
from perdure.controller.core.policies.nodes import early_loss
from perdure.controller.core.state.commands import AskSlurm, EndSession, Finished, Log, SendDirective
from perdure.controller.core.state.events import (
    AbortIgnored,
    Attached,
    Event,
    JournalEntry,
    Silent,
    SlurmAnswered,
    StragglersSearched,
    Tick,
)
from perdure.controller.core.state.stragglers import Straggler
from perdure.protocol.names import AgentName

from ...clockwork import Alarm
from ...snapshots import assert_same_state
from .rounds import STEP_S, Round, Stage

if TYPE_CHECKING:
    from .agent import Agent
    from .attempt import Attempt
    from .cluster import Node

WATCH_S = 2.0
"""The interval at which the shell looks for silent agents."""
SEARCH_S = 60.0
"""The time in which the detector finds a straggler, and the interval of its later reports."""
CLOCK_OFFSET_S = -5000.0
"""How far each controller's clock is from that of its predecessor, which has run on another node."""


class Controller:
    """Runs on `node`. It replays the journal of its `predecessor`, which must lead to the same state."""

    def __init__(self, attempt: Attempt, node: Node, predecessor: Controller | None = None) -> None:
        self.node = node
        self.incarnation = 1
        self.job = Job()
        self._attempt = attempt
        self._clock = attempt.clock
        self._journal: list[JournalEntry] = []
        self._offset_s = 0.0
        if predecessor is not None:
            self._take_over(predecessor)
        self._alarm = Alarm(self._clock, partial(self.decide, Tick()))
        self._sessions: dict[AgentName, Agent] = {}
        self._is_watching = False
        self._aborted_at: float | None = None
        self._slow_ranks: tuple[int, dict[int, float]] = (-1, {})
        """A round, and the slowdowns that the detector is following in it."""

    @property
    def is_alive(self) -> bool:
        return not self.node.is_down

    def _take_over(self, predecessor: Controller) -> None:
        self.incarnation = predecessor.incarnation + 1
        self._offset_s = predecessor._offset_s + CLOCK_OFFSET_S
        self._journal = msgspec.msgpack.decode(msgspec.msgpack.encode(predecessor._journal), type=list[JournalEntry])
        for entry in self._journal:
            self.job.on(entry.event, entry.now)
        assert_same_state(self.job, predecessor.job)

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        self._clock.after(seconds, lambda: action() if self.is_alive else None)

    def decide(self, event: Event) -> None:
        attempt = self._attempt
        if attempt.end is not None or not self.is_alive:
            return
        if type(event) is Attached:
            self._sessions[event.hello.agent] = attempt.by_name[event.hello.agent]
        now = self._clock.now + self._offset_s
        self._journal.append(JournalEntry(now, event))
        attempt.life.oracle.note_event(event)
        for command in self.job.on(event, now):
            if type(command) is SendDirective:
                attempt.by_name[command.agent].direct(command.directive)
            elif type(command) is Log:
                self._log(command)
            elif type(command) is EndSession:
                self._sessions.pop(command.agent, None)
            elif type(command) is Finished:
                attempt.end = command
            elif type(command) is AskSlurm:
                self._after(0.1, partial(self.decide, SlurmAnswered(command.code, None)))
        deadline = self.job.deadline()
        # The offset may round a deadline to just before its time.
        self._alarm.set(None if deadline is None else deadline - self._offset_s + 1e-6)

    def _log(self, line: Log) -> None:
        if line.level != "debug" and line.event != "agent":
            self._clock.say("LOG", f"{line.event}: {line.text.partition(chr(10))[0]}")
        self._attempt.life.oracle.check_line(line)

    # ---- silent agents, as in `controller/receiver.py` --------------------------------------------------------

    def watch_sessions(self) -> None:
        if not self._is_watching:
            self._is_watching = True
            self._after(WATCH_S, self._find_silent)

    def _silent_agents(self) -> list[Agent]:
        return [agent for agent in self._sessions.values() if agent.cut_off_at is not None]

    def _find_silent(self) -> None:
        now = self._clock.now
        round = self._attempt.round
        step = round.pinged_step if round else -1
        for agent in self._silent_agents():
            age_s = now - agent.cut_off_at
            if age_s >= self._attempt.settings.heartbeat_timeout:
                del self._sessions[agent.name]
                overdue = tuple(other.name for other in self._silent_agents())
                self.decide(Silent(agent.name, age_s, step, overdue))

        silent = tuple(agent.name for agent in self._silent_agents())
        limit_s = early_loss.limit_s(self.job.state)
        if limit_s is None or not silent:
            self._aborted_at = None
        else:
            self._aborted_at = self._aborted_at or now
            if now - self._aborted_at >= limit_s:
                self.decide(AbortIgnored(silent, now - self._aborted_at, step))

        self._is_watching = False
        if silent:
            self.watch_sessions()

    # ---- stragglers, in place of `core/stragglers/search.py` --------------------------------------------------

    def measure_steps(self, round: Round) -> None:
        """Begin to report the round's slow ranks, if they have changed."""
        slow_ranks = round.slow_ranks()
        known_round, known = self._slow_ranks
        if slow_ranks != (known if known_round == round.index else {}):
            self._slow_ranks = (round.index, slow_ranks)
            self._after(SEARCH_S, partial(self._report_stragglers, round, slow_ranks, SEARCH_S))

    def _report_stragglers(self, round: Round, slow_ranks: dict[int, float], slow_s: float) -> None:
        """The reports end once each straggler has cost more than a restart, because no decision changes after that."""
        if round.is_over or slow_ranks is not self._slow_ranks[1]:
            return
        start_s = Stage.FIRST_STEP.value + STEP_S
        if round.is_training:
            found = tuple(
                Straggler(rank, slower, by_past=False, lost_s=slow_s * (1 - 1 / slower), slow_s=slow_s)
                for rank, slower in slow_ranks.items()
            )
            self.decide(StragglersSearched(round.index, found, start_s=start_s))
            if all(straggler.lost_s > 2 * start_s for straggler in found):
                return
            slow_s += SEARCH_S
        self._after(SEARCH_S, partial(self._report_stragglers, round, slow_ranks, slow_s))
