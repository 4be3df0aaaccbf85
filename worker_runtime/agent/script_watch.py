"""The agent's part in observing an unmodified script: reports stalls, and follows the controller's orders on them."""

import time
from contextlib import suppress

import trio

from ...protocol.host.process_id import is_stopped
from ...protocol.log_events.faults import StandsEvent
from ...protocol.messages.controller_agent import Directive, Phase, SlotPhase
from ...protocol.messages.log_line import LogLine
from ...protocol.names import NO_ROUND, Slot
from ...protocol.reports.observation import StallPositions, TrainingSpan
from ...protocol.reports.position import Position
from ..shared.beat_page import (
    W_FIRST_PING,
    W_FIRST_STEP,
    W_HEARTBEAT,
    W_LEFT,
    W_LOADING,
    W_MAY_OVERWRITE,
    W_OBSERVED_PID,
    W_OBSERVED_ROUND,
    W_PING,
    W_STEP,
    W_TRAINS_SINCE,
    W_WAITED,
    W_WATCHED,
)
from .context import AgentContext
from .machine.desired_state import DesiredState
from .machine.hang import progress_of
from .machine.idleness import Idleness, RankSample
from .processes.locating import locate_gently
from .processes.rank_process import Processes, RankProcess

LONGEST_INTERVAL_S = 1.0
SAMPLES_PER_TIMEOUT = 8

_COUNTERS = (W_PING, W_WAITED, W_LOADING, W_HEARTBEAT, W_LEFT)


class ScriptWatch:
    """Watches the ranks in `processes`, a mapping that the `RankSupervisor` keeps up to date."""

    def __init__(self, context: AgentContext, processes: Processes) -> None:
        self._context = context
        self._processes = processes
        self._idleness = Idleness(context.options.agent, NO_ROUND, 0.0)
        self._answered = self._shown = (NO_ROUND, 0)
        """The round and the number of the last inquiry that was answered, and of the last whose stacks were logged."""
        self._stacks: dict[Slot, str] = {}

    async def run(self) -> None:
        job = self._context.machine.job
        while True:
            await trio.sleep(min(job.settings.soft_timeout / SAMPLES_PER_TIMEOUT, LONGEST_INTERVAL_S))
            directive = job.directive
            now = time.monotonic()
            if directive.phase is not Phase.RUN or not job.settings.observe_script:
                continue
            self.follow(directive)  # for a process that has started since the directive arrived
            if self._idleness.report.round != directive.round:
                self._idleness = Idleness(self._context.options.agent, directive.round, now)
            ranks = {slot: _sample(process, job, now) for slot, process in self._running().items()}
            if self._idleness.sample(ranks, now, job.settings.soft_timeout, soft_is_set=job.limits.soft_is_set):
                self._context.link.deliver(self._idleness.report)

    def follow(self, directive: Directive) -> None:
        """Carry out the orders in the agent's desired state that concern an unmodified script."""
        for process in self._running().values() if directive.may_overwrite else ():
            process.beats.words[W_MAY_OVERWRITE] = 1
        inquiry = directive.round, directive.inquiry
        if directive.inquiry and inquiry != self._answered:
            self._answered = inquiry
            self._context.nursery.start_soon(self._answer, *inquiry)
        if directive.logs_stacks and inquiry != self._shown:
            self._shown = inquiry
            for slot in filter(self._stacks.get, directive.logs_stacks):
                event = StandsEvent(f"the stacks of its threads:\n{self._stacks[slot]}", level="warning", slot=slot)
                self._context.log(LogLine.of(event))

    def _running(self) -> dict[Slot, RankProcess]:
        machine = self._context.machine
        return {
            slot: process
            for slot, process in self._processes.items()
            if process.code is None and not process.finished and (state := machine.slots[slot].state).plain
            if state.phase is SlotPhase.RUNNING and state.round == machine.directive.round
        }

    async def _answer(self, round: int, inquiry: int) -> None:
        positions: dict[Slot, Position] = {}
        stacks: dict[Slot, str] = {}

        async def locate(process: RankProcess) -> None:
            with suppress(OSError):  # the process has ended
                positions[process.slot], stacks[process.slot] = await locate_gently(process)

        async with trio.open_nursery() as nursery:
            for process in self._running().values():
                nursery.start_soon(locate, process)
        self._stacks = stacks
        self._context.link.deliver(StallPositions(self._context.options.agent, round, inquiry, positions))


def _sample(process: RankProcess, job: DesiredState, now: float) -> RankSample:
    words = process.beats.words
    stopped = is_stopped(words[W_OBSERVED_PID]) or is_stopped(process.pid)  # they differ below a shell
    if not words[W_OBSERVED_ROUND]:
        return RankSample(None, is_stopped=stopped)
    steps = words[W_STEP] - words[W_FIRST_STEP] if words[W_PING] else 0
    step_s = (words[W_PING] - words[W_FIRST_PING]) / steps / 1e9 if steps > 0 else 0.0
    progress = progress_of(process.beats.read(), compile_s=job.limits.activity_s)
    last_compiled = min(progress.pause_until, now)
    counters = (*(words[word] for word in _COUNTERS), last_compiled, job.debugged_at)
    return RankSample(counters, words[W_STEP], step_s, stopped, bool(words[W_WATCHED]))


def training_span(process: RankProcess, round: int) -> TrainingSpan:
    """Return when the script in `process`, which has just ended, trained in `round`."""
    words = process.beats.words
    now = time.time()
    if not words[W_PING]:
        return TrainingSpan(round, process.started_at, now, now)
    stepped_at = now - (time.monotonic_ns() - words[W_PING]) / 1e9
    began_at = words[W_TRAINS_SINCE] / 1e9
    return TrainingSpan(round, began_at, stepped_at, now, words[W_FIRST_STEP], words[W_STEP])
