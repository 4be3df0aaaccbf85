"""Reports the training's progress to the controller, for goodput and `perdure status`.

Ranks train in lockstep, so only the agents on a round's first and last node report, and the cost does not grow with the
job. The times come from the heartbeat pages, so they are exact however late a report is sent. Any agent reports
ranks that a signal has stopped, because that is the only sign of a frozen script that reports nothing itself. In a
round's first step, any agent also reports a pipeline stage whose pass takes long.
"""

import time

import trio
from msgspec.structs import replace

from ...protocol.config.knobs import MAX_SECTIONS
from ...protocol.host.process_id import is_stopped
from ...protocol.messages.controller_agent import Phase, Report, SlotPhase
from ...protocol.names import NO_ROUND, Slot
from ...protocol.reports.round_progress import LongPass, Pass, RanksStopped, RoundProgress
from ..shared.beat_page import (
    W_ACTIVE,
    W_ENTRIES,
    W_FIRST_PING,
    W_FIRST_STEP,
    W_HEARTBEATS,
    W_IN_COLLECTIVE,
    W_LOADING,
    W_OBSERVED_ROUND,
    W_PASS,
    W_PING,
    W_STAGE,
    W_STALLED,
    W_STEP,
    W_STEP_SECTIONS,
    W_STRIDE,
    BeatPage,
    BeatReading,
    round_of,
)
from ..shared.step_times import section_seconds
from .context import AgentContext
from .processes.rank_process import Processes, RankProcess
from .start_reports import StartReporter

INTERVAL_S = 1.0
EVALUATION_S = 10.0
LONG_PASS_S = 5.0
STOPPED_CHECKS = 5
"""A rank is reported after it was found stopped in this many consecutive checks, and again after as many more."""
_PASSES = {kind.value: kind for kind in Pass}


class ProgressReporter:
    """Reads the heartbeat pages of the ranks in `processes`, a mapping that the `RankSupervisor` keeps up to date."""

    def __init__(self, context: AgentContext, processes: Processes) -> None:
        self._machine = context.machine
        self._link = context.link
        self._processes = processes
        self._starts = StartReporter(context, processes)
        self._reports = False
        self._loading = 0
        self._last = (NO_ROUND, -1)
        """The round and step of the latest report that a rank's fault or exit from the round has caused."""
        self._stopped: dict[Slot, int] = {}
        """The number of consecutive checks that have found each rank stopped."""

    async def run(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            self._report_stopped()
            self._report_long_pass()
            self._starts.poll(is_leaving=False)
            if self._is_reporter() and (pages := self._pages()):
                self._link.send_unreliable(self._with_evaluation(_progress(pages, is_last=False), pages))
            elif count := self._count():
                self._link.send_unreliable(count)

    def slots_changed(self, report: Report) -> None:
        """Report at once if a rank has failed or left the round, because the next round resets the pages."""
        is_leaving = any(state.phase is not SlotPhase.RUNNING or state.fault is not None for state in report.slots)
        self._starts.poll(is_leaving=is_leaving)
        if not self._is_reporter() or not is_leaving:
            return
        if pages := self._pages():
            position = round_of(pages[0].words), max(page.words[W_STEP] for page in pages)
            if position != self._last:
                self._last = position
                self._link.send_unreliable(_progress(pages, is_last=True))

    def _with_evaluation(self, progress: RoundProgress, pages: list[BeatPage]) -> RoundProgress:
        """Report an unmodified script that loads batches long after its last step as evaluating, not as stalled."""
        before = self._loading
        self._loading = sum(page.words[W_LOADING] for page in pages)
        if pages[0].words[W_OBSERVED_ROUND] and before != self._loading and progress.age_s > EVALUATION_S:
            return replace(progress, activity=progress.activity or "evaluation")
        return progress

    def _is_reporter(self) -> bool:
        directive = self._machine.directive
        if directive.phase is Phase.RUN:  # other directives have no group rank
            # The nodes of an unmodified script may number its steps differently, if only rank 0 reads the checkpoint.
            last = 0 if self._machine.table.is_unmodified else directive.group_world_size - 1
            self._reports = bool(directive.assignments) and directive.group_rank in (0, last)
        return self._reports

    def _running(self) -> dict[Slot, RankProcess]:
        slots = self._machine.slots
        alive = ((slot, process) for slot, process in self._processes.items() if not process.finished)
        return {slot: process for slot, process in alive if slot in slots and slots[slot].phase is SlotPhase.RUNNING}

    def _report_stopped(self) -> None:
        before = self._stopped
        self._stopped = {
            slot: before.get(slot, 0) + 1 for slot, each in self._running().items() if is_stopped(each.pid)
        }
        old, new = ([slot for slot, n in each.items() if n >= STOPPED_CHECKS] for each in (before, self._stopped))
        if old != new or (new and max(self._stopped.values()) % STOPPED_CHECKS == 0):
            self._link.send_unreliable(RanksStopped(tuple(new)))

    def _report_long_pass(self) -> None:
        """Report the longest pass of this agent's ranks, unless its rank only waits for another one."""
        now = time.monotonic_ns()
        passes: list[LongPass] = []
        for slot, process in self._running().items():
            words = process.beats.words
            kind = _PASSES.get(words[W_PASS])
            if kind is None or not words[W_STAGE] or words[W_IN_COLLECTIVE]:
                continue
            seconds = (now - words[W_ACTIVE]) / 1e9
            if seconds >= LONG_PASS_S:
                passes.append(LongPass(round_of(words), slot, words[W_STAGE] - 1, kind, seconds))
        if passes:
            self._link.send_unreliable(max(passes, key=lambda each: each.seconds))

    def _count(self) -> RoundProgress | None:
        """Return the `step` sections and heartbeats of the first rank, for a trainer that does not ping."""
        directive = self._machine.directive
        is_first = directive.phase is Phase.RUN and directive.group_rank == 0
        if not is_first or (process := next(iter(self._running().values()), None)) is None:
            return None
        page = process.beats
        beat = page.read()
        now = time.monotonic_ns()
        if beat.entered_ns:
            steps = page.words[W_STEP_SECTIONS] if beat.round == directive.round else 0
        else:  # an unmodified script, whose process has only one round
            steps = sum(page.words[W_ENTRIES + n] for n in range(MAX_SECTIONS) if page.section_name(n) == "step")
        if not steps and not beat.heartbeat_ns:
            return None
        count = steps + page.words[W_HEARTBEATS]
        at = max(beat.left_ns, beat.heartbeat_ns)
        age_s = max(now - at, 0) / 1e9
        activity = _activity(beat, now)
        return RoundProgress(directive.round, count, count, at / 1e9, age_s, activity=activity, is_count=True)

    def _pages(self) -> list[BeatPage]:
        """Return the pages of the ranks that have pinged in the current round."""
        directive = self._machine.directive
        pages = (process.beats for process in self._processes.values() if not process.finished)
        return [page for page in pages if round_of(page.words) == directive.round and page.words[W_FIRST_PING]]


def _progress(pages: list[BeatPage], *, is_last: bool) -> RoundProgress:
    page = max(pages, key=lambda page: (page.words[W_STEP], -page.words[W_PING]))
    beat = page.read()
    words = page.words
    now = time.monotonic_ns()
    # A rank's checkpoint delays all others, so the longest counts.
    spent = [section_seconds(each.words, each.checkpoint_section(), now) for each in pages]
    before_s = max(before for before, _ in spent)
    # So does its pause.
    activities = (_activity(each.read(), now) for each in (page, *pages))
    return RoundProgress(
        beat.round,
        beat.step,
        words[W_FIRST_STEP],
        max(beat.ping_ns - words[W_FIRST_PING], 0) / 1e9,
        max(now - (beat.ping_ns or words[W_FIRST_PING]), 0) / 1e9,
        words[W_STRIDE],
        before_s,
        max(max(total for _, total in spent) - before_s, 0.0),
        next(filter(None, activities), ""),
        is_last,
        # Ranks that wait for another's evaluation see a stall, so only the time that all ranks have lost counts.
        stalled_s=max(min(each.words[W_STALLED] for each in pages), 0) / 1e9,
    )


def _activity(beat: BeatReading, now: int) -> str:
    sections = [section.name for section in beat.sections if section.name != "step"]
    return sections[-1] if sections else "pause" if beat.pause_until_ns > now else ""
