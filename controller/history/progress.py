"""Follows the training's progress from the agents' reports, and chooses the samples that the history keeps. No I/O.

Samples are dense at the start of a round, where recomputed steps end, and then one per ALIVE_INTERVAL_S.
"""

from collections import deque
from collections.abc import Sequence
from statistics import median

from msgspec.structs import replace

from ...protocol.names import NO_ROUND, AgentName
from ...protocol.reports.round_progress import RoundProgress
from .records import ALIVE_INTERVAL_S, ProgressSample, RankTimes

STALL_S, STALL_STEPS = 30.0, 5
"""Training is stalled after this many seconds without a ping, and at least the time of this many pings."""

AGE_SHARE = 1 / 20
"""The time between two samples, as a share of the age of the round."""

RANK_BUCKETS = 128
"""The most values in one `RankTimes` record."""


def stall_limit_s(ping_interval_s: float) -> float:
    """Return how long a job with the given usual time between pings may go without one before it counts as stalled."""
    return max(STALL_S, STALL_STEPS * ping_interval_s)


class ProgressTracker:
    """The latest ping of the newest round that has reported one."""

    def __init__(self) -> None:
        self.latest: ProgressSample | None = None
        self._previous: ProgressSample | None = None
        """The last ping of the round before that of `latest`."""
        self._recorded: ProgressSample | None = None
        self._first_at: dict[AgentName, float] = {}
        """The time of each reporting agent's first ping. Later pings are timed from it, on that agent's clock."""
        self._recent: deque[float] = deque(maxlen=31)
        """The time per step between recent reports."""
        self._stalled_s: dict[AgentName, float] = {}
        """Each reporting agent's total of stalls."""

    @property
    def step_s(self) -> float | None:
        return median(self._recent) if self._recent else None

    def last_of(self, round: int) -> ProgressSample | None:
        """Return the last ping of `round`, if that is one of the newest two rounds with pings."""
        return next((sample for sample in (self.latest, self._previous) if sample and sample.round == round), None)

    def report(self, agent: AgentName, report: RoundProgress, straggler_s: float, at: float) -> list[ProgressSample]:
        """Take a report that arrived at the Unix time `at`, and return the samples to record."""
        samples: list[ProgressSample] = []
        current = self.latest.round if self.latest is not None else NO_ROUND
        if report.round < current:
            return samples
        if report.round > current:
            samples = self.flush()
            self._previous = self.latest
            self.latest = self._recorded = None
            self._first_at.clear()
            self._stalled_s.clear()
        # A report can only be late, so the earliest estimate is the best.
        estimate = at - report.age_s - report.since_first_s
        first_at = self._first_at[agent] = min(self._first_at.get(agent, estimate), estimate)
        # A node that waits for another's evaluation sees a stall, so the smallest total counts.
        self._stalled_s[agent] = report.stalled_s
        stalled_s = round(min(self._stalled_s.values()), 3)
        sample = ProgressSample(
            first_at + report.since_first_s, report.round, report.step, first_at, report.first_step, report.stride,
            round(report.checkpoint_s, 4), round(report.late_checkpoint_s, 4), round(straggler_s, 3),
            stalled_s=stalled_s,
        )  # fmt: skip
        before = self.latest
        if before is not None:
            if sample.at < before.at and sample.step <= before.step:
                # Another agent has reported a later ping.
                self.latest = replace(before, stalled_s=stalled_s)
                return samples + (self.flush() if report.is_last else [])
            sample = self._following(before, sample)
            if sample.stalled_s > before.stalled_s + STALL_S or sample.step < before.step:
                samples += self.flush()
        self.latest = sample
        interval_s = min((sample.at - sample.first_at) * AGE_SHARE, ALIVE_INTERVAL_S)
        if self._recorded is None or report.is_last or samples or sample.at - self._recorded.at > interval_s:
            samples += self.flush()
        return samples

    def _following(self, before: ProgressSample, sample: ProgressSample) -> ProgressSample:
        """Return `sample` with the totals that continue those of `before`."""
        steps = sample.step - before.step
        checkpoint_s = max(sample.checkpoint_s, before.checkpoint_s)
        if steps > 0:
            took_s = sample.at - before.at - (checkpoint_s - before.checkpoint_s)
            self._recent.append(max(took_s, 0.0) / steps)
        return replace(
            sample,
            at=max(sample.at, before.at) if steps else before.at,
            first_at=min(sample.first_at, before.first_at),
            first_step=before.first_step,
            checkpoint_s=checkpoint_s,
            straggler_s=max(sample.straggler_s, before.straggler_s),
        )

    def flush(self) -> list[ProgressSample]:
        """Return the latest sample, unless it has been recorded."""
        if self.latest is None or self.latest == self._recorded:
            return []
        self._recorded = self.latest
        return [self.latest]


def rank_times(at: float, round: int, work_s: Sequence[float | None]) -> RankTimes:
    """Condense each rank's work time per step into at most RANK_BUCKETS values."""
    width = max(-(-len(work_s) // RANK_BUCKETS), 1)
    slowest = (max(filter(None, work_s[first : first + width]), default=None) for first in range(0, len(work_s), width))
    return RankTimes(at, round, width, tuple(each and float(f"{each:.3g}") for each in slowest))
