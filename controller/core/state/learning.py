"""Limits of sections and heartbeats that a job learns from how long things take, for the next run like it.

1. A learned limit is `safety_factor` times what is usual for the slowest rank, but at most twice the present one, and
   at least half of it: a run in which all was slow, or quick, moves it by one step.
2. What was seen a few times only can show that a limit is too short, not that it is too long.
3. No limit becomes shorter than `soft_timeout`, after which a rank is interrupted that is in no section, and none
   longer than the timeout of the NCCL process groups, after which torch ends all ranks. One that is off stays off.
4. Each of these is a state that only grows: reports may come twice, or in another order.

Runs are alike if program, number of ranks and the limits that were set are the same (`LearnedLimits`).
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from ....protocol.config.knobs import OFF, show
from ....protocol.config.section_limits import BETWEEN_HEARTBEATS, ENOUGH, OUTSIDE, LearnedLimits, SeenTime, limits_in
from ....protocol.messages.controller_agent import SectionTimes
from ....protocol.settings import Settings

STEP = 2.0
"""No limit changes by more than this factor from one run to the next."""
TOO_LITTLE = 0.1
"""A change by a smaller share of the limit is none."""


class Learning:
    """What one job has learned, and what it knew before."""

    def __init__(self) -> None:
        self.known: tuple[LearnedLimits, ...] = ()
        """Of earlier runs, like this one or not."""
        self._seen: dict[int, dict[str, SeenTime]] = {}
        """By the number of ranks of a round, and by name."""
        self._group_timeout_s = OFF

    def take(self, times: SectionTimes) -> None:
        """An agent tells how long things took so far."""
        seen = self._seen.setdefault(times.world_size, {})
        for each in times.seen:
            seen[each.name] = each.with_other(seen.get(each.name, each))
        if times.group_timeout_s > 0:
            self._group_timeout_s = min(self._group_timeout_s, times.group_timeout_s)

    def present(self, program: str, world_size: int, settings: Settings) -> LearnedLimits | None:
        """The limits that earlier runs have learned for a round of this job."""
        if not settings.calc_ft_timeouts:
            return None
        as_set, least = limits_in(settings, program, world_size), _least(settings)
        found = next((each for each in reversed(self.known) if each.is_for(as_set)), None)
        if found is None:
            return None
        # `soft_timeout` may be longer now than it was when they were learned, and people may have changed the file.
        return as_set.changed(lambda name, limit: max(found.limits.get(name, limit), min(least, limit)))

    def learned(self, program: str, settings: Settings) -> Iterator[tuple[LearnedLimits, list[str]]]:
        """For each number of ranks with which this job ran: the limits of the next run, and what is new, for people."""
        for world_size, seen in sorted(self._seen.items()) if settings.calc_ft_timeouts else ():
            times = partial(_times_for, seen)
            old = self.present(program, world_size, settings) or limits_in(settings, program, world_size)
            new = old.changed(partial(self._next, times, settings))
            changed = [name for name, limit in new.limits.items() if limit != old.limits[name]]
            yield new, [_tell_change(name, old, new, times(name)) for name in changed]

    def _next(self, times: Callable[[str], SeenTime], settings: Settings, name: str, limit_s: float) -> float:
        return next_limit(limit_s, times(name), settings, self._group_timeout_s)


def _tell_change(name: str, old: LearnedLimits, new: LearnedLimits, times: SeenTime) -> str:
    took = times.usual_s if times.count else times.first_s
    return f"{name}: {show(old.limits[name])} -> {show(new.limits[name])}, because it took up to {took:g} s"


UNSEEN = SeenTime("", 0, 0.0, 0.0)


def _times_for(seen: Mapping[str, SeenTime], knob: str) -> SeenTime:
    """What was seen of the thing whose limit is called `knob`."""
    if knob == "initial_rank_heartbeat_timeout":
        first_s = seen.get(BETWEEN_HEARTBEATS, UNSEEN).first_s
        return SeenTime(knob, 0, 0.0, first_s)  # there is one in each process
    names = {"rank_heartbeat_timeout": BETWEEN_HEARTBEATS, "rank_out_of_section_timeout": OUTSIDE}
    return seen.get(names.get(knob, knob), UNSEEN)


def _least(settings: Settings) -> float:
    return min(settings.soft_timeout, settings.hard_timeout)


def next_limit(limit_s: float, seen: SeenTime, settings: Settings, group_timeout_s: float = OFF) -> float:
    """What `limit_s` becomes after a run in which this was seen."""
    least = _least(settings)
    if OFF in (limit_s, least):
        return limit_s  # nothing is judged by it
    wanted = settings.safety_factor * (seen.usual_s if seen.count else seen.first_s)
    if not seen.count and wanted <= settings.section_warmup_timeout:
        return limit_s  # the first ones have that limit anyway
    if wanted > limit_s:
        new = min(wanted, limit_s * STEP, max(group_timeout_s, limit_s))
    elif seen.count >= ENOUGH:
        new = max(wanted, limit_s / STEP, min(least, limit_s))
    else:
        return limit_s
    new = float(round(new)) if new >= 10 else round(new, 2)
    return limit_s if abs(new - limit_s) < TOO_LITTLE * limit_s else new
