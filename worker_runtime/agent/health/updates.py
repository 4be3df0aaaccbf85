"""Decides what an agent reports about its GPUs between two faults. Pure.

A GPU sometimes keeps working after a fatal error. Its finding is therefore held back until the rank has either made
progress, which allows a move, or has stalled, which ends the round. A memory error is reported at once.
"""

from collections.abc import Iterable, Mapping
from math import inf
from typing import NamedTuple

from ....protocol.names import AgentName
from ....protocol.reports.node_health import LASTING, Damage, HealthFinding, HealthUpdate, Problem
from ...shared.beat_page import W_FIRST_PING, W_FIRST_STEP, W_STRIDE, BeatPage

STALL_FACTOR = 1.5
SHORTEST_STALL_S = 5.0
"""A rank has stalled after STALL_FACTOR times its mean time between two pings, but not before this many seconds."""
BUSY_STALL_S = 15.0
"""The least time if the rank keeps running Python code, which may be undeclared work or only a loop that polls."""
UNTIMED_STALL_S = 30.0
"""The limit where there is no such time, as in the set-up or a pause. Any Python code then counts as progress."""


class Progress(NamedTuple):
    """When a rank has last advanced, and from when on it has stalled. Both are seconds on the monotonic clock."""

    step: int
    at: float
    stalls_at: float


def read_progress(page: BeatPage, now: float) -> Progress | None:
    """Return the progress of a rank in its round, or None if a stall of its training would not show."""
    beat = page.read()
    words = page.words
    if beat.has_trained:
        return None
    at_ns = max(beat.ping_ns, beat.heartbeat_ns, beat.active_ns, beat.left_ns)
    is_paused = beat.pause_until_ns / 1e9 > now
    if not is_paused:
        at_ns = max(at_ns, beat.pause_until_ns)
    is_long_work = is_paused or beat.compiling_ns or any(section.name != "step" for section in beat.sections)
    steps = beat.step - words[W_FIRST_STEP]

    if words[W_STRIDE] and steps > 0 and not is_long_work:
        step_s = (beat.ping_ns - words[W_FIRST_PING]) / 1e9 / steps
        limit_s = max(STALL_FACTOR * words[W_STRIDE] * step_s, SHORTEST_STALL_S)
        busy_s = (beat.auto_ns - at_ns) / 1e9
        limit_s = max(limit_s, min(busy_s + SHORTEST_STALL_S, BUSY_STALL_S))
    elif beat.auto_ns:
        at_ns = max(at_ns, beat.auto_ns)
        limit_s = UNTIMED_STALL_S
    else:
        return None
    return Progress(beat.step, at_ns / 1e9, at_ns / 1e9 + limit_s)


class HealthUpdates:
    """Compares an agent's findings with those that the controller has."""

    def __init__(self, agent: AgentName) -> None:
        self._agent = agent
        self._reported: tuple[HealthFinding, ...] = ()
        self._stalled: set[int] = set()
        self._returned_ports: set[tuple[int, str]] = set()
        """The returned ports of the latest update, each with its round."""
        self._fatal_since: dict[int, float] = {}
        """When the first fatal error of each local rank's GPU was seen."""

    def note_reported(self, findings: Iterable[HealthFinding]) -> None:
        """Record the findings of a `NodeHealth`."""
        self._reported = tuple(finding for finding in findings if finding.problem in LASTING)

    def news(
        self,
        findings: Iterable[HealthFinding],
        round: int,
        ranks: Mapping[int, Progress],
        now: float,
        returned_ports: tuple[str, ...] = (),
    ) -> HealthUpdate | None:
        """Return the update to send, if any. `ranks` has the progress in `round`, by local rank."""
        lasting = tuple(finding for finding in findings if finding.problem in LASTING)
        stalled: dict[int, float] = {}
        is_undecided = False
        for index in _with_fatal_error(lasting):
            seen_at = self._fatal_since.setdefault(index, now)
            progress = ranks.get(index, Progress(-1, inf, inf))
            if progress.at > seen_at:
                continue
            if now >= progress.stalls_at:
                stalled[index] = now - progress.at
            else:
                is_undecided = True

        has_memory_error = any(each.damage is Damage.MEMORY and each not in self._reported for each in lasting)
        if is_undecided and not stalled and not has_memory_error:
            return None
        ports_of_round = {(round, port) for port in returned_ports}
        if lasting == self._reported and stalled.keys() <= self._stalled and ports_of_round == self._returned_ports:
            return None
        self._returned_ports = ports_of_round
        self._reported = lasting
        self._stalled = set(stalled)
        step = max((progress.step for progress in ranks.values()), default=-1)
        return HealthUpdate(self._agent, round, lasting, step, stalled, returned_ports)


def _with_fatal_error(findings: Iterable[HealthFinding]) -> list[int]:
    """Return the local ranks whose own GPU has had a fatal error."""
    fatal = (each for each in findings if each.problem is Problem.BROKEN_GPU and each.damage >= Damage.FATAL)
    return [finding.index for finding in fatal if finding.index is not None]
