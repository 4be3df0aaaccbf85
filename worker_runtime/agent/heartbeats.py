"""Reads the ranks' heartbeat pages, for the machine's hang checks and for the heartbeats to the controller.

One wake-up costs the controller as much as reading twenty heartbeats, so agents align their heartbeats to *ticks* of
the wall clock. Correctness does not depend on synchronized clocks: the delay never exceeds the heartbeat interval.
"""

import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import ceil

import trio

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier
from ...protocol.host.process_id import is_stopped
from ...protocol.messages.controller_agent import Heartbeat, RankBeat, SlotPhase, abridged
from ...protocol.names import NO_ROUND, Slot
from ...protocol.reports.round_progress import FirstStepTime
from ...protocol.reports.step_times import StepTimes
from ...protocol.settings import OFF
from ..shared.beat_page import W_FIRST_PING, W_STEPS_BEGAN, round_of
from ..shared.step_times import step_times
from .context import AgentContext
from .machine.hang import RankProgress, progress_of
from .machine.long_work import sample_interval_s
from .machine.machine import LAG_LIMIT_S
from .own_loads import OwnLoads
from .own_saves import OwnSaves
from .processes.rank_process import Processes, RankProcess

WATCH_S = 0.01
"""The interval between polls for the step at which a fault is to be injected."""
TICK_S = 0.25
"""Maximum length of a tick. A heartbeat interval is a whole number of ticks."""
MIN_TICKS = 4
"""Minimum number of ticks per interval. Alignment shortens an interval by at most one tick."""


class HeartbeatReader:
    """Reads the heartbeat pages of the ranks in `processes`, a mapping that the `RankSupervisor` keeps up to date."""

    def __init__(self, context: AgentContext, processes: Processes) -> None:
        self._context = context
        self._machine = context.machine
        self._processes = processes
        self.interval_changed = trio.Event()
        self._own_saves = OwnSaves()
        self._own_loads = OwnLoads()
        self._timed_round = NO_ROUND
        self._watched = (NO_ROUND, -1)
        """The round and the step that a chaos plan waits for."""

    def progress(self, slots: Iterable[Slot]) -> dict[Slot, RankProgress]:
        """Return the progress timestamps from the heartbeat pages of those `slots` that have a process."""
        limits = self._machine.job.limits
        pages: dict[Slot, RankProgress] = {}
        for slot in slots:
            process = self._processes.get(slot)
            if process is None or process.finished:
                continue
            beat = process.beats.read()
            page = progress_of(beat, compile_s=limits.activity_s)
            if not beat.ping_ns or page.may_wait_for_gpu(time.monotonic()):
                page = replace(page, stopped=is_stopped(process.trainer_pid))
            advanced_at = self._own_saves.advanced_at.get(process.trainer_pid)
            if advanced_at and not limits.save_is_total:
                page = replace(page, pause_until=max(page.pause_until, advanced_at))
            if not limits.setup_is_total:
                page = self._own_loads.with_reads(process.trainer_pid, page)
            pages[slot] = page
        return pages

    async def sample_pages(self) -> None:
        while True:
            await trio.sleep(sample_interval_s(self._machine.job.limits))
            pages = self.progress(self._processes)
            now = time.monotonic()
            by_pid = {self._processes[slot].trainer_pid: page for slot, page in pages.items()}
            self._own_loads.sample(by_pid, now)
            step = self._own_saves.sample(by_pid, now)
            if step is not None:
                report = SaveReport(SaveId(step, 0, 0), SaveEvent.PROGRESS, Tier.DURABLE, drop_in=True)
                self._context.link.deliver(SaveReports((report,)))
            self._report_first_step()
            if actions := self._machine.sampled(pages, now):
                self._context.do(actions)

    def _report_first_step(self) -> None:
        """Report how long rank 0 has needed for the round's first step, once it has finished that."""
        directive = self._machine.directive
        slot = next((each.slot for each in directive.assignments if each.rank == 0), None)
        process = None if slot is None else self._processes.get(slot)
        if process is None or process.finished or directive.round == self._timed_round:
            return
        words = process.beats.words
        if round_of(words) == directive.round and 0 < words[W_STEPS_BEGAN] < words[W_FIRST_PING]:
            self._timed_round = directive.round
            self._context.link.deliver(FirstStepTime((words[W_FIRST_PING] - words[W_STEPS_BEGAN]) / 1e9))

    async def send_heartbeats(self) -> None:
        """Send the agent's heartbeats to the controller, at the interval that the controller has set."""
        await self.interval_changed.wait()
        interval = self._machine.job.settings.heartbeat_interval
        measured_at = time.monotonic()
        resumed_at = 0.0
        while True:
            with trio.move_on_after(until_next_beat_s(interval, time.time())):
                # A new interval applies immediately, because the old one may be longer than the new timeout.
                await self.interval_changed.wait()
                self.interval_changed = trio.Event()
                interval = self._machine.job.settings.heartbeat_interval
                continue
            for process in self._processes.values():
                process.oom.poll()
            # A suspension can begin anywhere in this loop, and leaves the ranks' output unread.
            previous = measured_at
            measured_at = time.monotonic()
            if measured_at > previous + interval + LAG_LIMIT_S:
                resumed_at = measured_at
            quiet_s = min(self._quiet_s(measured_at), measured_at - resumed_at)
            self._context.link.send_unreliable(
                Heartbeat(abridged(self._rank_beats()), quiet_s, tuple(self._step_times()))
            )

    def watch_step(self, round: int, step: int) -> None:
        """Send an extra agent heartbeat when a rank reaches `step`, for fault injection. Polls the heartbeat pages."""
        if self._watched != (round, step):
            self._watched = round, step
            self._context.nursery.start_soon(self._poll_step, round, step)

    async def _poll_step(self, round: int, step: int) -> None:
        link = self._context.link
        while self._watched == (round, step) and self._machine.job.directive.round == round:
            if link.up and any(beat.round == round and beat.step >= step for beat in self._rank_beats()):
                link.send_unreliable(Heartbeat(abridged(self._rank_beats())))
                return
            await trio.sleep(WATCH_S)

    def _quiet_s(self, now: float) -> float:
        """Return the time since any rank last printed or was in a debugger; 0 if unknown or `output_timeout` is off."""
        if self._machine.job.settings.output_timeout == OFF:
            return 0.0
        printed = [process.printed_at() for process in self._processes.values()]
        return max(now - max(*printed, self._machine.job.debugged_at), 0.0) if printed else 0.0

    def _running(self) -> Iterator[tuple[int, RankProcess]]:
        """Yield the local rank and the process of each slot that is in its training function."""
        for slot, local in self._machine.slots.items():
            process = self._processes.get(slot)
            if local.phase is SlotPhase.RUNNING and process is not None and not process.finished:
                yield local.state.index, process

    def _rank_beats(self) -> Iterator[RankBeat]:
        for index, process in self._running():
            page = process.beats.read()
            yield RankBeat(index, page.round, page.step, page.saves)

    def _step_times(self) -> Iterator[StepTimes]:
        for index, process in self._running() if self._machine.job.settings.straggler_detection else ():
            if (times := step_times(process.beats.words, index)) is not None:
                yield times


def until_next_beat_s(interval_s: float, wall: float) -> float:
    """Return the seconds until the next heartbeat, given that the last one was sent at Unix time `wall`."""
    tick_s = interval_s / max(ceil(interval_s / TICK_S), MIN_TICKS)
    return interval_s - wall % tick_s
