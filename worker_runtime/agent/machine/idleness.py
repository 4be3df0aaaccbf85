"""Measures for how long an agent's ranks of an unmodified script have made no progress. Pure.

A step, a batch of a DataLoader and a finished collective all count as progress, so an evaluation is no stall. So does a
compilation within its timeout. A save or an export shows none of them. A stall is therefore only logged, unless the
user has set a timeout (`controller/core/policies/diagnosis/stalls.py`).
"""

from collections.abc import Mapping
from math import log2
from typing import NamedTuple

from ....protocol.names import AgentName, Slot
from ....protocol.reports.observation import StallReport

STALL_S, STALL_STEPS = 30.0, 5
"""Ranks are stalled after this many seconds without progress, and at least the usual time of this many steps."""
LONGEST_LEVEL_S = 600.0
"""The level of a stall rises whenever its duration has doubled, and at least this often."""
LONGEST_SAMPLE_S = 2.0
"""A longer time between two samples means that the agent was suspended, perhaps with its ranks."""


class RankSample(NamedTuple):
    """What an agent sees of a rank.

    counters: Values that change with any progress; None if the process is not observed.
    step_s: The usual time of a step; 0 if unknown.
    has_own_timeouts: The script reports to `RankMonitorClient`.
    """

    counters: tuple[float, ...] | None
    step: int = -1
    step_s: float = 0.0
    is_stopped: bool = False
    has_own_timeouts: bool = False


class Idleness:
    """The idle time of one agent's ranks in one round."""

    def __init__(self, agent: AgentName, round: int, now: float) -> None:
        self.report = StallReport(agent, round)
        self._sampled_at = now
        self._counters: dict[Slot, tuple[float, ...] | None] = {}
        self._stopped_s: dict[Slot, float] = {}

    def sample(self, ranks: Mapping[Slot, RankSample], now: float, soft_s: float, *, soft_is_set: bool) -> bool:
        """Update `report` from the running ranks, and return whether the controller needs the new one."""
        before = self.report
        passed_s = min(now - self._sampled_at, LONGEST_SAMPLE_S)
        counters = {slot: rank.counters for slot, rank in ranks.items()}
        # A rank that is not observed may be working, so it rules out a stall.
        is_idle = bool(ranks) and counters == self._counters and None not in counters.values()
        idle_s = before.idle_s + passed_s if is_idle else 0.0
        self._sampled_at = now
        self._counters = counters
        # A rank that is newly found stopped starts at 0, because it may have stopped just now.
        self._stopped_s = {
            slot: self._stopped_s.get(slot, -passed_s) + passed_s for slot, rank in ranks.items() if rank.is_stopped
        }
        step = max((rank.step for rank in ranks.values()), default=-1)
        limit_s = max((STALL_S, *(STALL_STEPS * rank.step_s for rank in ranks.values())))
        # A script that reports to `RankMonitorClient` is checked with those timeouts instead (`hang.py`).
        has_timeout = soft_is_set and not any(rank.has_own_timeouts for rank in ranks.values())
        if has_timeout:
            limit_s = min(limit_s, soft_s)
        self.report = StallReport(
            before.agent,
            before.round,
            _level(idle_s, limit_s),
            has_timeout and step >= 0 and idle_s >= soft_s,
            tuple(slot for slot, seconds in self._stopped_s.items() if seconds >= soft_s / 2),
            tuple(slot for slot, seconds in self._stopped_s.items() if seconds >= soft_s),
            idle_s,
            step,
        )
        # The idle time changes with every sample, which alone is not worth a message.
        return self.report.state != before.state


def _level(idle_s: float, limit_s: float) -> int:
    if idle_s < limit_s:
        return 0
    doublings = int(log2(idle_s / limit_s))
    return 1 + doublings + int((idle_s - limit_s) / LONGEST_LEVEL_S)
