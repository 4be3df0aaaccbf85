"""Reports how this agent's ranks have started after a restart; see `shared/start_times.py`.

One message has all ranks, and follows their first step, so it does not delay the restart. If the round ends before
that message, the ranks that have finished their first step are reported at once.
"""

import time

from ...protocol.messages.controller_agent import Phase, SlotAssignment
from ...protocol.optional.switches import RESTART_TIMING
from ...protocol.reports.restart_times import RanksStarted
from ..shared.beat_page import W_FIRST_PING, round_of
from ..shared.start_times import has_final_times, read_start
from .context import AgentContext
from .processes.rank_process import Processes


class StartReporter:
    """Reads the heartbeat pages of the ranks in `processes` until each has been reported for the current round."""

    def __init__(self, context: AgentContext, processes: Processes) -> None:
        self._machine = context.machine
        self._link = context.link
        self._processes = processes
        self._round = 0
        self._unreported: tuple[SlotAssignment, ...] = ()

    @RESTART_TIMING.local()
    def poll(self, *, is_leaving: bool) -> None:
        """Send the report if it is due. is_leaving: a rank has failed, or is not in the training function."""
        directive = self._machine.directive
        if directive.phase is Phase.RUN and directive.round != self._round:
            self._round = directive.round
            self._unreported = directive.assignments
        pages = self._pinged_pages()
        is_complete = len(pages) == len(self._unreported) and all(map(has_final_times, pages.values()))
        if not pages or not (is_complete or is_leaving):
            return
        now = time.monotonic_ns()
        starts = tuple(read_start(words, rank, now) for rank, words in pages.items())
        self._link.send_unreliable(RanksStarted(self._round, starts))
        self._unreported = tuple(assignment for assignment in self._unreported if assignment.rank not in pages)

    def _pinged_pages(self) -> dict[int, "memoryview[int]"]:
        """Return the words of the unreported ranks that have pinged in the round."""
        pages: dict[int, memoryview[int]] = {}
        for assignment in self._unreported:
            process = self._processes.get(assignment.slot)
            if process is None or process.finished:
                continue
            words = process.beats.words
            if round_of(words) == self._round and words[W_FIRST_PING]:
                pages[assignment.rank] = words
        return pages
