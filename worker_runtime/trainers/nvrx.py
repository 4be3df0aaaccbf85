"""A drop-in for nvidia-resiliency-ext's `RankMonitorClient`, which Megatron-LM and Megatron Bridge use.

Heartbeats and sections are written to the shared-memory heartbeat page, where the agent checks them for hangs
(`agent/machine/hang.py`). This needs no message, monitor process or collective. The client works in a script started by
`perdure run`, and in a resilient function.

Timeouts come from the job's settings and are the same for every rank. With `calc_ft_timeouts`, the job learns them from
the durations recorded in the page. Learned timeouts apply from the next run on, whatever state a trainer loads.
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
    MAX_SECTIONS,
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
"""The only key in the result of `state_dict`."""

NO_PAGE = -2
"""A round number that no heartbeat page ever holds."""

_logger = logging.getLogger("RankMonitorClient")


class RankMonitorClientError(PerdureError):
    """`RankMonitorClient` was used incorrectly, for example before initialization or with an unknown section."""


@dataclass(frozen=True)
class HeartbeatTimeouts:
    """The heartbeat timeouts in seconds. None means no timeout.

    Attributes:
        initial: The timeout for the first heartbeat.
        subsequent: The timeout between two heartbeats.
        were_calculated: Whether the last call of `calculate_and_set_hb_timeouts` returned True.
    """

    initial: float | None = None
    subsequent: float | None = None
    were_calculated: bool = False


@dataclass(frozen=True)
class SectionTimeouts:
    """The section timeouts in seconds. None means no timeout.

    Attributes:
        section: The timeout of each section, by name.
        out_of_section: The timeout for the time between sections.
        calculated_sections: The sections for which `calculate_and_set_section_timeouts` has returned True.
        is_out_of_section_calculated: Whether it has returned True for the time between sections.
    """

    section: Mapping[str, float | None] = field(default_factory=dict[str, float | None])
    out_of_section: float | None = None
    calculated_sections: frozenset[str] = frozenset()
    is_out_of_section_calculated: bool = False


class RankMonitorClient:
    """Reports this rank's progress for hang detection, with sections, heartbeats or both.

    If a trainer uses both, either kind of activity shows that the rank is alive. The methods that send heartbeats, open
    or close sections, or calculate timeouts raise RankMonitorClientError before `init_workload_monitoring`. In a
    resilient function, they also raise it outside the main thread.

    Example::

        from perdure.worker_runtime.trainers.nvrx import RankMonitorClient

        client = RankMonitorClient()
        client.init_workload_monitoring()
        for batch in loader:
            client.start_section("step")
            train_step(batch)
            client.end_section("step")
        client.shutdown_workload_monitoring()
    """

    def __init__(self) -> None:
        self._page: BeatPage | None = None
        self._probe: WaitProbe | None = None
        """Probes the main thread outside a resilient function, where there is no runtime thread to do so."""
        self._round = NO_PAGE
        """The round in which this client was last called."""
        self._names: tuple[str, ...] = ()
        """The sections that have a timeout in that round, in the order of their numbers in the heartbeat page."""
        self._open: set[str] = set()
        self._interrupted: set[str] = set()
        """Sections that were open when a round ended. The trainer may still close them."""
        self._has_loaded = False
        self._calculated: frozenset[str] = frozenset()
        self._calculated_outside = self._calculated_heartbeats = False

    @property
    def is_initialized(self) -> bool:
        """Whether monitoring has been started and not shut down."""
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
            raise RankMonitorClientError(f"cannot start monitoring: {error}") from None
        self._page = page
        if not self._words()[W_AUTO]:
            self._probe = WaitProbe(page)
            self._probe.start()
        self._warn_if_state_ignored()

    def shutdown_workload_monitoring(self) -> None:
        """Close all sections, and stop expecting heartbeats and sections. Does nothing if not initialized."""
        if self._page is None:
            return
        self.end_all_sections()
        words = self._page.words
        words[W_LEFT] = monotonic_ns()  # write this first, because the remaining timeouts count from it
        words[W_USED] = words[W_HEARTBEAT] = words[W_WATCHED] = 0
        if self._probe is not None:
            self._probe.stop()
        self._page, self._probe, self._round = None, None, NO_PAGE

    # ---- heartbeats and sections ------------------------------------------------------------------------------

    def send_heartbeat(self) -> None:
        """Report that this rank is alive.

        The next heartbeat is due within `rank_heartbeat_timeout`, unless the trainer uses sections in the meantime.
        """
        words = self._words()
        note_heartbeat(words, words[W_WATCHED], monotonic_ns())

    def start_section(self, section: str) -> None:
        """Open a section, which must be closed within its timeout. Sections may overlap in any order.

        Args:
            section: A name from the setting `rank_section_timeouts`.

        Raises:
            RankMonitorClientError: If the section is unknown or already open.
        """
        words, number = self._words(), self._number(section)
        if section in self._open:
            raise RankMonitorClientError(f"section {section!r} is already open: call end_section first")
        now = monotonic_ns()
        if not words[W_DEPTH]:
            note_outside(words, now)
        open_outermost(words, number, now)
        self._open.add(section)
        self._interrupted.discard(section)

    def end_section(self, section: str) -> None:
        """Close a section.

        Args:
            section: The name that was passed to `start_section`.

        Raises:
            RankMonitorClientError: If the section is unknown or not open.
        """
        words, number = self._words(), self._number(section)
        if section in self._interrupted:  # already closed by the end of its round
            self._interrupted.remove(section)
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
        """Close all open sections."""
        self._words()
        self._interrupted.clear()
        for section in tuple(self._open):
            self.end_section(section)

    def _number(self, section: str) -> int:
        """Return the index of a section name in the heartbeat page."""
        if section not in self._names:
            known, fix = ", ".join(self._names), f"add it to rank_section_timeouts, as in {section}=90"
            raise RankMonitorClientError(f"section {section!r} has no timeout (known sections: {known}): {fix}")
        return self._names.index(section)

    def _words(self) -> "memoryview[int]":
        """Return the words of the heartbeat page. Resynchronize after a restart, because each round clears the page."""
        if self._page is None:
            raise RankMonitorClientError("RankMonitorClient is not initialized: call init_workload_monitoring() first")
        words = self._page.words
        if words[W_AUTO] and get_ident() != main_thread().ident:
            raise RankMonitorClientError("in a resilient function, call RankMonitorClient from the main thread only")
        if words[W_ROUND] != self._round:
            names = (self._page.section_name(number) for number in range(MAX_SECTIONS))
            self._names = tuple(name for name in names if name)
            self._interrupted, self._open = self._interrupted | self._open, set()
            self._round = words[W_ROUND]
            words[W_WATCHED] = monotonic_ns()
        return words

    # ---- timeouts ---------------------------------------------------------------------------------------------

    @property
    def section_timeouts(self) -> SectionTimeouts:
        """The section timeouts in effect for this rank; empty if the client is not initialized."""
        if self._page is None:
            return SectionTimeouts()
        words = self._page.words
        limits = {name: _seconds(words[W_LIMITS + number]) for number, name in enumerate(self._names)}
        outside = _seconds(words[W_OUTSIDE_LIMIT])
        return SectionTimeouts(limits, outside, self._calculated, self._calculated_outside)

    @property
    def hb_timeouts(self) -> HeartbeatTimeouts:
        """The heartbeat timeouts in effect for this rank; empty if the client is not initialized."""
        if self._page is None:
            return HeartbeatTimeouts()
        words = self._page.words
        first, further = _seconds(words[W_FIRST_HEARTBEAT_LIMIT]), _seconds(words[W_HEARTBEAT_LIMIT])
        return HeartbeatTimeouts(first, further, self._calculated_heartbeats)

    def calculate_and_set_hb_timeouts(self, skip_if_not_ready: bool = False) -> bool:
        """Check whether the job can learn heartbeat timeouts. This is not a collective call, and it is optional.

        Args:
            skip_if_not_ready: Return False instead of raising if fewer than two heartbeats were sent.

        Returns:
            True if two heartbeats were sent and `calc_ft_timeouts` is on. Learned timeouts apply from the next run on.

        Raises:
            RankMonitorClientError: If fewer than two heartbeats were sent and `skip_if_not_ready` is False.
        """
        ready = self._words()[W_HEARTBEATS] > 1
        self._calculated_heartbeats = self._learns(ready, "two heartbeats", skip_if_not_ready)
        return self._calculated_heartbeats

    def calculate_and_set_section_timeouts(
        self,
        selected_sections: Collection[str] | None = None,
        calc_out_of_section: bool = True,
        skip_if_not_ready: bool = False,
    ) -> bool:
        """Check whether the job can learn section timeouts. This is not a collective call, and it is optional.

        Args:
            selected_sections: The sections that must have completed at least once. Defaults to all sections.
            calc_out_of_section: Also require a measurement of the time between two sections.
            skip_if_not_ready: Return False instead of raising if a measurement is missing.

        Returns:
            True if all were measured and `calc_ft_timeouts` is on. Learned timeouts apply from the next run on.

        Raises:
            RankMonitorClientError: If a section is unknown, or a measurement is missing and `skip_if_not_ready` is
                False.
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
            raise RankMonitorClientError(f"cannot calculate timeouts yet; not measured so far: {unseen}")
        learns = bool(self._words()[W_LEARNS])
        if ready and not learns:
            _warn_on_rank_0("timeouts are unchanged: set calc_ft_timeouts = true to let perdure learn them")
        return ready and learns

    def state_dict(self) -> dict[str, Any]:
        """Return the heartbeat and section timeouts in effect, which are the same on all ranks.

        Heartbeat and section timeouts are each included only after their `calculate_and_set_*` method returned True.
        """
        state: dict[str, Any] = {}
        if self._calculated_heartbeats:
            state["heartbeat"] = asdict(self.hb_timeouts)
        if self._calculated or self._calculated_outside:
            limits = self.section_timeouts
            state["section"] = {**asdict(limits), "calculated_sections": sorted(limits.calculated_sections)}
        return {TIMEOUTS: state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Accept a saved state for compatibility, without changing any timeout.

        Timeouts come from the job's settings, or from perdure's ft_state.json if they were learned.

        Args:
            state: A result of `state_dict`. If it has timeouts and `calc_ft_timeouts` is off, a warning is logged.
        """
        self._has_loaded = bool(state.get(TIMEOUTS))
        self._warn_if_state_ignored()

    def _warn_if_state_ignored(self) -> None:
        if self._has_loaded and self._page is not None and not self._page.words[W_LEARNS]:
            _warn_on_rank_0("ignoring the timeouts loaded from an earlier run: the job's settings apply")


def _warn_on_rank_0(text: str) -> None:
    """Log a warning on rank 0 only, because it would be the same on every rank."""
    if os.environ.get("RANK", "0") == "0":
        _logger.warning(text)


def _seconds(nanoseconds: int) -> float | None:
    return nanoseconds / 1e9 if nanoseconds else None
