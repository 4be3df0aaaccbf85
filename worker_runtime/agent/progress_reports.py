"""Reports the training's progress to the controller, for goodput and `perdure status`.

Ranks train in lockstep, so only the agents on a round's first and last node report, and the cost does not grow with the
job. The times come from the heartbeat pages, so they are exact however late a report is sent.
"""

import time
from collections.abc import Mapping

import trio

from ...protocol.messages.controller_agent import Phase, Report, Stage
from ...protocol.names import NO_ROUND, Slot
from ...protocol.reports.round_progress import RoundProgress
from ..shared.beat_page import W_FIRST_PING, W_FIRST_STEP, W_PING, W_ROUND, W_STEP, W_STRIDE, BeatPage
from ..shared.step_times import section_seconds
from .context import AgentContext
from .processes.rank_process import RankProcess

INTERVAL_S = 1.0


class ProgressReporter:
    """Reads the heartbeat pages of the ranks in `processes`, a mapping that the `RankSupervisor` keeps up to date."""

    def __init__(self, context: AgentContext, processes: Mapping[Slot, RankProcess]) -> None:
        self._context, self._processes = context, processes
        self._reports = False
        self._last = (NO_ROUND, -1)
        """The round and step of the latest report that a rank's fault or exit from the round has caused."""

    async def run(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            if self._is_reporter() and (pages := self._pages()):
                self._context.link.send_unreliable(_progress(pages, is_last=False))

    def slots_changed(self, report: Report) -> None:
        """Report at once if a rank has failed or left the round, because the next round resets the pages."""
        if not self._is_reporter() or all(
            state.stage is Stage.RUNNING and state.fault is None for state in report.slots
        ):
            return
        if pages := self._pages():
            position = pages[0].words[W_ROUND], max(page.words[W_STEP] for page in pages)
            if position != self._last:
                self._last = position
                self._context.link.send_unreliable(_progress(pages, is_last=True))

    def _is_reporter(self) -> bool:
        directive = self._context.machine.job.directive
        if directive.phase is Phase.RUN:  # other directives have no group rank
            self._reports = bool(directive.seats) and directive.group_rank in (0, directive.group_world_size - 1)
        return self._reports

    def _pages(self) -> list[BeatPage]:
        """Return the pages of the ranks that have pinged in the current round."""
        directive = self._context.machine.job.directive
        pages = (process.beats for process in self._processes.values() if not process.finished)
        return [page for page in pages if page.words[W_ROUND] == directive.round and page.words[W_FIRST_PING]]


def _progress(pages: list[BeatPage], *, is_last: bool) -> RoundProgress:
    page = max(pages, key=lambda page: (page.words[W_STEP], -page.words[W_PING]))
    beat, words, now = page.read(), page.words, time.monotonic_ns()
    # A rank's checkpoint delays all others, so the longest counts.
    spent = [section_seconds(each.words, each.checkpoint_section(), now) for each in pages]
    before_s = max(before for before, _ in spent)
    sections = [section.name for section in beat.sections if section.name != "step"]
    activity = sections[-1] if sections else "pause" if beat.pause_until_ns > now else ""
    return RoundProgress(
        beat.round,
        beat.step,
        words[W_FIRST_STEP],
        max(beat.ping_ns - words[W_FIRST_PING], 0) / 1e9,
        max(now - (beat.ping_ns or words[W_FIRST_PING]), 0) / 1e9,
        words[W_STRIDE],
        before_s,
        max(max(total for _, total in spent) - before_s, 0.0),
        activity,
        is_last,
    )
