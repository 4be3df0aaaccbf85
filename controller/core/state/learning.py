"""Learns section and heartbeat timeouts from measured durations, for the next similar run.

1. A learned timeout is `safety_factor` times the usual duration on the slowest rank. It stays between half and twice
   the current timeout, so that one unusually slow or fast run has a limited effect.
2. A duration with few samples can raise a timeout but not lower it.
3. No timeout is lowered below `soft_timeout`, which applies outside sections, or raised above the timeout of the NCCL
   process groups, at which torch ends all ranks. A timeout that is off stays off.
4. Merging reports is idempotent and commutative, so they may arrive twice or out of order.

Runs are similar if they have the same program, world size and configured timeouts (`LearnedLimits`).
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

from ....protocol.config.knobs import OFF, show
from ....protocol.config.section_limits import BETWEEN_HEARTBEATS, ENOUGH, OUTSIDE, LearnedLimits, SeenTime, limits_in
from ....protocol.messages.controller_agent import SectionTimes
from ....protocol.settings import Settings

MAX_FACTOR = 2.0
"""The largest factor by which a timeout changes from one run to the next."""
MIN_CHANGE = 0.1
"""Changes smaller than this fraction of the timeout are ignored."""


@dataclass(slots=True)
class CalculatedTimeout:
    """One timeout that the ranks of a round have calculated."""

    ranks: set[int] = field(default_factory=set[int])
    longest_s: float = 0.0
    applied_s: float = 0.0


class Learning:
    """This job's measured durations of sections and heartbeat intervals, and the timeouts learned by earlier runs."""

    def __init__(self) -> None:
        self.known: tuple[LearnedLimits, ...] = ()
        """The timeouts of all earlier runs, similar or not."""
        self._seen: dict[int, dict[str, SeenTime]] = {}
        """Measured durations, by world size and name."""
        self._group_timeout_s = OFF
        self._calculated: dict[str, CalculatedTimeout] = {}
        self._calculated_round = -1

    def calculated(self, round: int, name: str) -> CalculatedTimeout:
        """Return the record of a timeout in the latest round, and forget those of earlier rounds."""
        if round != self._calculated_round:
            self._calculated_round = round
            self._calculated = {}
        return self._calculated.setdefault(name, CalculatedTimeout())

    def take(self, times: SectionTimes) -> None:
        """Merge an agent's measured durations of sections and heartbeat intervals."""
        seen = self._seen.setdefault(times.world_size, {})
        for measured in times.seen:
            seen[measured.name] = measured.with_other(seen.get(measured.name, measured))
        if times.group_timeout_s > 0:
            self._group_timeout_s = min(self._group_timeout_s, times.group_timeout_s)

    def present(self, program: str, world_size: int, settings: Settings) -> LearnedLimits | None:
        """Return the timeouts that earlier runs have learned for a round of this size, if any."""
        if not settings.calc_ft_timeouts:
            return None
        as_set = limits_in(settings, program, world_size)
        least = _least(settings)
        found = next((earlier for earlier in reversed(self.known) if earlier.is_for(as_set)), None)
        if found is None:
            return None
        # Apply the lower bound again: `soft_timeout` may have been raised, or the file edited.
        return as_set.changed(lambda name, limit: max(found.limits.get(name, limit), min(least, limit)))

    def learned(self, program: str, settings: Settings) -> Iterator[tuple[LearnedLimits, list[str]]]:
        """For each world size of this job, yield the next run's timeouts and a description of each change."""
        if not settings.calc_ft_timeouts:
            return
        for world_size, seen in sorted(self._seen.items()):
            times = partial(_times_for, seen)
            old = self.present(program, world_size, settings) or limits_in(settings, program, world_size)
            new = old.changed(partial(self._next, times, settings))
            changed = [name for name, limit in new.limits.items() if limit != old.limits[name]]
            yield new, [_describe_change(name, old, new, times(name)) for name in changed]

    def _next(self, times: Callable[[str], SeenTime], settings: Settings, name: str, limit_s: float) -> float:
        return next_limit(limit_s, times(name), settings, self._group_timeout_s)


def _describe_change(name: str, old: LearnedLimits, new: LearnedLimits, times: SeenTime) -> str:
    took = times.usual_s if times.count else times.first_s
    return f"{name}: {show(old.limits[name])} -> {show(new.limits[name])}, because it took up to {took:g} s"


UNSEEN = SeenTime("", 0, 0.0, 0.0)


def _times_for(seen: Mapping[str, SeenTime], knob: str) -> SeenTime:
    """Return the measured durations for the timeout named `knob`."""
    if knob == "initial_rank_heartbeat_timeout":
        first_s = seen.get(BETWEEN_HEARTBEATS, UNSEEN).first_s
        return SeenTime(knob, 0, 0.0, first_s)  # each process has only one first heartbeat
    names = {"rank_heartbeat_timeout": BETWEEN_HEARTBEATS, "rank_out_of_section_timeout": OUTSIDE}
    return seen.get(names.get(knob, knob), UNSEEN)


def _least(settings: Settings) -> float:
    return min(settings.soft_timeout, settings.hard_timeout)


def next_limit(limit_s: float, seen: SeenTime, settings: Settings, group_timeout_s: float = OFF) -> float:
    """Return the timeout that replaces `limit_s` after a run with the durations in `seen`."""
    least = _least(settings)
    if OFF in (limit_s, least):
        return limit_s  # the timeout is not enforced
    wanted = settings.safety_factor * (seen.usual_s if seen.count else seen.first_s)
    if not seen.count and wanted <= settings.section_warmup_timeout:
        return limit_s  # only warm-up was measured, and `section_warmup_timeout` covers it
    if wanted > limit_s:
        new = min(wanted, limit_s * MAX_FACTOR, max(group_timeout_s, limit_s))
    elif seen.count >= ENOUGH:
        new = max(wanted, limit_s / MAX_FACTOR, min(least, limit_s))
    else:
        return limit_s
    new = float(round(new)) if new >= 10 else round(new, 2)
    if abs(new - limit_s) < MIN_CHANGE * limit_s:
        return limit_s
    return new
