"""The limits of sections and heartbeats that a job has learned, and what it learns them from."""

from collections.abc import Callable

import msgspec

from ..settings import Settings
from .knobs import OFF, limits_of, written_limits

OUTSIDE = "outside of sections"
BETWEEN_HEARTBEATS = "between heartbeats"
"""Names of what has a limit and is no section: no section can be called so."""

ENOUGH = 16
"""So many durations tell what is usual."""


class SeenTime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How long one thing took in a process.

    name: a section's, OUTSIDE or BETWEEN_HEARTBEATS.
    count: how often it was seen, up to ENOUGH, the first times left out.
    usual_s: hardly any took longer.
    first_s: the longest of the first times.
    """

    name: str
    count: int
    usual_s: float
    first_s: float

    def with_other(self, other: "SeenTime") -> "SeenTime":
        """The same of two processes: what the slower one needs counts."""
        usual_s, first_s = max(self.usual_s, other.usual_s), max(self.first_s, other.first_s)
        return SeenTime(self.name, max(self.count, other.count), usual_s, first_s)


class LearnedLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one run has learned for the next one like it.

    program, world_size, configured: runs that are alike: what the ranks run, how many they are, and the limits that
        were set.
    learned: when, for people.
    limits: in seconds, by the name of a section or of a knob. What is missing is off.
    """

    program: str
    world_size: int
    configured: str
    learned: str = ""
    limits: dict[str, float] = {}

    def is_for(self, other: "LearnedLimits") -> bool:
        """Whether both are for the same runs."""
        ours, theirs = ((each.program, each.world_size, each.configured) for each in (self, other))
        return ours == theirs

    def check(self) -> None:
        """Raise ValueError if a limit is none: people may write this."""
        for name, limit in self.limits.items():
            if not 0 < limit < OFF:
                raise ValueError(f"the limit of {name} is more than 0 seconds, not {limit:g}")

    def changed(self, change: Callable[[str, float], float]) -> "LearnedLimits":
        """The same with other limits: what `change` makes of each name and limit."""
        return msgspec.structs.replace(self, limits={name: change(name, limit) for name, limit in self.limits.items()})

    def applied_to(self, settings: Settings) -> Settings:
        """`settings` with these limits in place of those that were set."""
        sections = limits_of(settings.rank_section_timeouts)
        text = written_limits({name: self.limits.get(name, limit) for name, limit in sections.items()})
        others = {name: self.limits.get(name, getattr(settings, name)) for name in OTHERS}
        return msgspec.structs.replace(settings, rank_section_timeouts=text, **others)


OTHERS = ("rank_out_of_section_timeout", "initial_rank_heartbeat_timeout", "rank_heartbeat_timeout")
"""The knobs with a limit that can be learned, beside `rank_section_timeouts`."""


def limits_in(settings: Settings, program: str, world_size: int) -> LearnedLimits:
    """The limits that can be learned, as they are in `settings`."""
    limits = {**limits_of(settings.rank_section_timeouts), **{name: getattr(settings, name) for name in OTHERS}}
    finite = {name: limit for name, limit in limits.items() if limit != OFF}
    return LearnedLimits(program, world_size, configured_limits(settings), limits=finite)


def shortest_timeout(settings: Settings) -> float:
    """Return the shortest timeout after which a rank can be found to hang; OFF if hang detection is off."""
    general = min(settings.soft_timeout, settings.hard_timeout)
    others = (*limits_of(settings.rank_section_timeouts).values(), *(getattr(settings, name) for name in OTHERS))
    return OFF if general == OFF else min(general, *others)


def limit_set(settings: Settings, name: str) -> float:
    """The limit of a section, or the value of a knob."""
    return getattr(settings, name) if name in OTHERS else limits_of(settings.rank_section_timeouts).get(name, OFF)


def configured_limits(settings: Settings) -> str:
    """The limits that can be learned, as one text."""
    others = (f"{name}={getattr(settings, name):g}" for name in OTHERS)
    return ",".join((settings.rank_section_timeouts, *others))
