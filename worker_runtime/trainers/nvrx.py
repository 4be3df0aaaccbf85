"""`RankMonitorClient` for trainers written for nvidia-resiliency-ext's, as Megatron-LM's and Megatron Bridge's are.

Heartbeats and sections go into the beat page, where the agent judges them (`agent/machine/hang.py`): no message, no
monitor process, and no collective. It works in a script that `perdure run` has started, and in a resilient function.

All limits are the job's, the same for every rank. How long things take is seen from the page, and the job learns its
limits from that if `calc_ft_timeouts` says so; they count from the next run on, whatever state a trainer loads.
"""

import logging
import os
import sys
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from threading import get_ident, main_thread
from time import monotonic_ns
from typing import Any

from ...protocol.errors import PerdureError
from ..collectives.wait_probe import WaitProbe
from ..rank.supervision import NotSupervised, supervision
from ..shared.beat_page import (
    LIMITS_MOST,
    W_AUTO,
    W_DEPTH,
    W_ENTRIES,
    W_FIRST_HEARTBEAT_LIMIT,
    W_HEARTBEAT,
    W_HEARTBEAT_LIMIT,
    W_HEARTBEATS,
    W_LEARNS,
    W_LEFT,
    W_LIMITS,
    W_OUTSIDE_LIMIT,
    W_ROUND,
    W_USED,
    W_WATCHED,
    BeatPage,
    close_outermost,
    open_outermost,
)
from ..shared.section_times import note_heartbeat, note_outside, note_section

TIMEOUTS = "current_timeouts"
"""The key of `state_dict`."""

NO_PAGE = -2
"""No page has this number for its round."""

_logger = logging.getLogger("RankMonitorClient")


class RankMonitorClientError(PerdureError):
    """A call that cannot be obeyed. The text says why."""


@dataclass(frozen=True)
class HeartbeatTimeouts:
    """Limits of heartbeats, in seconds; None where there is none."""

    initial: float | None = None
    subsequent: float | None = None
    were_calculated: bool = False


@dataclass(frozen=True)
class SectionTimeouts:
    """Limits of sections by name, and of the time between them, in seconds; None where there is none."""

    section: Mapping[str, float | None] = field(default_factory=dict[str, float | None])
    out_of_section: float | None = None
    calculated_sections: frozenset[str] = frozenset()
    is_out_of_section_calculated: bool = False


class RankMonitorClient:
    """Says what this rank does: by sections, by heartbeats, or both; whoever gives a sign of one kind is alive.

    Every method but `load_state_dict` and `state_dict` raises RankMonitorClientError before `init_workload_monitoring`.
    """

    def __init__(self) -> None:
        self._page: BeatPage | None = None
        self._probe: WaitProbe | None = None
        """Only outside of a resilient function, where no runtime thread probes the main thread."""
        self._round = NO_PAGE
        """The round in which this client was last called."""
        self._names: tuple[str, ...] = ()
        """Of sections that have a limit in that round, as they are numbered in the page."""
        self._open: set[str] = set()
        self._gone: set[str] = set()
        """Those that were open when a round was ended, and that the trainer may still close."""
        self._has_loaded = False
        self._calculated: frozenset[str] = frozenset()
        self._calculated_outside = self._calculated_heartbeats = False

    @property
    def is_initialized(self) -> bool:
        return self._page is not None

    def init_workload_monitoring(self, num_warmup_iters: int | None = None) -> None:
        """Start hang detection for this rank.

        The first heartbeat or section is due within `initial_rank_heartbeat_timeout`, and within
        `rank_out_of_section_timeout` if the user has set that.

        Args:
            num_warmup_iters: Accepted for compatibility and ignored; see `section_warmup_timeout`.

        Raises:
            RankMonitorClientError: If the client is already initialized, or the script runs without `perdure run`.
        """
        if self._page is not None:
            raise RankMonitorClientError("RankMonitorClient is already initialized")
        try:
            page = supervision().page
        except NotSupervised as error:
            raise RankMonitorClientError(f"nobody watches this process: {error}") from None
        self._page = page
        if not self._words()[W_AUTO]:
            self._probe = WaitProbe(page)
            self._probe.start()
        self._tell_loaded()

    def shutdown_workload_monitoring(self) -> None:
        """End: neither heartbeats nor sections are expected any more."""
        if self._page is None:
            return
        self.end_all_sections()
        words = self._page.words
        words[W_LEFT] = monotonic_ns()  # first: from now on the time counts for what else may be judged
        words[W_USED] = words[W_HEARTBEAT] = words[W_WATCHED] = 0
        if self._probe is not None:
            self._probe.stop()
        self._page, self._probe, self._round = None, None, NO_PAGE

    # ---- signs ------------------------------------------------------------------------------------------------

    def send_heartbeat(self) -> None:
        """The next one has `rank_heartbeat_timeout`, unless the trainer uses sections meanwhile."""
        words = self._words()
        note_heartbeat(words, words[W_WATCHED], monotonic_ns())

    def start_section(self, section: str) -> None:
        """Open a section, which has a limit in `rank_section_timeouts`. Sections may overlap in any way."""
        words, number = self._words(), self._number(section)
        if section in self._open:
            raise RankMonitorClientError(f"section {section!r} is open already; close it before it is opened again")
        now = monotonic_ns()
        if not words[W_DEPTH]:
            note_outside(words, now)
        open_outermost(words, number, now)
        self._open.add(section)
        self._gone.discard(section)

    def end_section(self, section: str) -> None:
        """Close an open section."""
        words, number = self._words(), self._number(section)
        if section in self._gone:  # with the round in which it was opened
            self._gone.remove(section)
            return
        if section not in self._open:
            raise RankMonitorClientError(f"section {section!r} is not open")
        now = monotonic_ns()
        entered = close_outermost(words, number)
        self._open.remove(section)
        words[W_ENTRIES + number] += 1
        words[W_USED] = 1
        words[W_LEFT] = now
        if sys.exc_info()[0] is None:
            note_section(words, number, entered, now)

    def end_all_sections(self) -> None:
        """Close whatever is open."""
        self._words()
        self._gone.clear()
        for section in tuple(self._open):
            self.end_section(section)

    def _number(self, section: str) -> int:
        """Of this name in the page."""
        if section not in self._names:
            known, fix = ", ".join(self._names), f"give it one in rank_section_timeouts ({section}=90, say)"
            raise RankMonitorClientError(f"section {section!r} has no limit; {known} have one: {fix}")
        return self._names.index(section)

    def _words(self) -> "memoryview[int]":
        """The beat page, as it is in the present round: a resilient function begins each with an empty one."""
        if self._page is None:
            raise RankMonitorClientError("RankMonitorClient is not initialized: call init_workload_monitoring() first")
        words = self._page.words
        if words[W_AUTO] and get_ident() != main_thread().ident:
            raise RankMonitorClientError("in a resilient function only the main thread is judged: call it there")
        if words[W_ROUND] != self._round:
            names = (self._page.section_name(number) for number in range(LIMITS_MOST))
            self._names = tuple(name for name in names if name)
            self._gone, self._open = self._gone | self._open, set()
            self._round = words[W_ROUND]
            words[W_WATCHED] = monotonic_ns()
        return words

    # ---- limits -----------------------------------------------------------------------------------------------

    @property
    def section_timeouts(self) -> SectionTimeouts:
        """Those that count for this rank."""
        if self._page is None:
            return SectionTimeouts()
        words = self._page.words
        limits = {name: _seconds(words[W_LIMITS + number]) for number, name in enumerate(self._names)}
        outside = _seconds(words[W_OUTSIDE_LIMIT])
        return SectionTimeouts(limits, outside, self._calculated, self._calculated_outside)

    @property
    def hb_timeouts(self) -> HeartbeatTimeouts:
        """Those that count for this rank."""
        if self._page is None:
            return HeartbeatTimeouts()
        words = self._page.words
        first, further = _seconds(words[W_FIRST_HEARTBEAT_LIMIT]), _seconds(words[W_HEARTBEAT_LIMIT])
        return HeartbeatTimeouts(first, further, self._calculated_heartbeats)

    def calculate_and_set_hb_timeouts(self, skip_if_not_ready: bool = False) -> bool:
        """See `calculate_and_set_section_timeouts`."""
        ready = self._words()[W_HEARTBEATS] > 1
        self._calculated_heartbeats = self._learns(ready, "two heartbeats", skip_if_not_ready)
        return self._calculated_heartbeats

    def calculate_and_set_section_timeouts(
        self,
        selected_sections: Collection[str] | None = None,
        calc_out_of_section: bool = True,
        skip_if_not_ready: bool = False,
    ) -> bool:
        """Whether the job learns limits from what was seen so far. Not collective: any rank may call it, or none.

        selected_sections: all of these must have been seen, or all that there are; with `calc_out_of_section` also the
            time between two
        skip_if_not_ready: return False if something was not seen yet; else that raises RankMonitorClientError
        """
        words = self._words()
        wanted = tuple(self._names if selected_sections is None else selected_sections)
        unseen = [name for name in wanted if not words[W_ENTRIES + self._number(name)]]
        if calc_out_of_section and sum(words[W_ENTRIES:W_LIMITS]) < 2:
            unseen.append("the time between two sections")
        if not self._learns(not unseen, ", ".join(unseen), skip_if_not_ready):
            return False
        self._calculated |= frozenset(wanted)
        self._calculated_outside = self._calculated_outside or calc_out_of_section
        return True

    def _learns(self, ready: bool, unseen: str, skip: bool) -> bool:
        if not ready and not skip:
            raise RankMonitorClientError(f"not enough was seen to learn limits from: {unseen}")
        learns = bool(self._words()[W_LEARNS])
        if ready and not learns:
            _tell_once("the limits stay as they are: perdure learns them with calc_ft_timeouts = true")
        return ready and learns

    def state_dict(self) -> dict[str, Any]:
        """The limits that count now, the same on all ranks; those which are learned from nothing are left out."""
        state: dict[str, Any] = {}
        if self._calculated_heartbeats:
            state["heartbeat"] = asdict(self.hb_timeouts)
        if self._calculated or self._calculated_outside:
            limits = self.section_timeouts
            state["section"] = {**asdict(limits), "calculated_sections": sorted(limits.calculated_sections)}
        return {TIMEOUTS: state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Changes no limit: the job has its own, in perdure's ft_state.json or as they were set."""
        self._has_loaded = bool(state.get(TIMEOUTS))
        self._tell_loaded()

    def _tell_loaded(self) -> None:
        if self._has_loaded and self._page is not None and not self._page.words[W_LEARNS]:
            _tell_once("limits of an earlier run were loaded, and do not count: the job's configuration does")


def _tell_once(text: str) -> None:
    """All ranks know the same: one says it."""
    if os.environ.get("RANK", "0") == "0":
        _logger.warning(text)


def _seconds(nanoseconds: int) -> float | None:
    return nanoseconds / 1e9 if nanoseconds else None
