"""Learned section and heartbeat timeouts, and the measurements that they are learned from."""

from collections.abc import Callable
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from ..host.text import excerpt
from ..settings import Settings
from .documents import BadDocument, parse_json, plain_key
from .knobs import OFF, written_limits
from .values import MAX_NUMBER, seconds_of, whole_number_of

OUTSIDE = "outside of sections"
BETWEEN_HEARTBEATS = "between heartbeats"
"""Names of the timed intervals that are not sections. They contain spaces, so no section name can collide."""

ENOUGH = 16
"""The number of samples needed to estimate a usual duration."""


class SeenTime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The measured durations of one section, or of another interval that has a timeout, in one process.

    Attributes:
        name: A section name, OUTSIDE or BETWEEN_HEARTBEATS.
        count: The number of samples after warm-up, capped at ENOUGH.
        usual_s: A duration that almost no sample exceeded.
        first_s: The longest warm-up sample.
    """

    name: str
    count: int
    usual_s: float
    first_s: float

    def with_other(self, other: "SeenTime") -> "SeenTime":
        """Merge these durations with those that another process measured, keeping the larger values."""
        usual_s = max(self.usual_s, other.usual_s)
        first_s = max(self.first_s, other.first_s)
        return SeenTime(self.name, max(self.count, other.count), usual_s, first_s)


class LearnedLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """The section and heartbeat timeouts that one run has learned from measurements, for later runs of the same job.

    Attributes:
        program, world_size, configured: The ranks' command, their number and the configured timeouts. Learned timeouts
            apply only to runs that match in all three.
        learned: When the timeouts were learned, for human readers.
        limits: Timeouts in seconds, by section or setting name. A missing timeout is off.
    """

    program: str
    world_size: int
    configured: str
    learned: str = ""
    limits: dict[str, float] = {}

    def is_for(self, other: "LearnedLimits") -> bool:
        """Whether both sets of learned timeouts are for the same program, world size and configured timeouts."""
        ours, theirs = ((each.program, each.world_size, each.configured) for each in (self, other))
        return ours == theirs

    def check(self) -> None:
        """Raise ValueError if a learned timeout is not positive and finite. Users may edit their file by hand."""
        if not 0 <= self.world_size <= MAX_NUMBER:
            raise ValueError("world_size must be a number of ranks")
        for name, limit in self.limits.items():
            if not 0 < limit < OFF:
                raise ValueError(f"the timeout of {excerpt(name)} must be more than 0 seconds, not {limit:g}")

    def changed(self, change: Callable[[str, float], float]) -> "LearnedLimits":
        """Return a copy with each timeout replaced by `change(name, timeout)`."""
        return replace(self, limits={name: change(name, limit) for name, limit in self.limits.items()})

    def applied_to(self, settings: Settings) -> Settings:
        """Return `settings` with the learned timeouts replacing the configured ones."""
        sections = settings.section_timeouts
        text = written_limits({name: self.limits.get(name, limit) for name, limit in sections.items()})
        others = {name: self.limits.get(name, getattr(settings, name)) for name in OTHERS}
        return replace(settings, rank_section_timeouts=text, **others)


OTHERS = ("rank_out_of_section_timeout", "initial_rank_heartbeat_timeout", "rank_heartbeat_timeout")
"""The settings other than `rank_section_timeouts` whose timeouts can be learned."""


def with_plain_numbers(text: str) -> bytes:
    """Return the JSON of an `ft_state.json` with plain numbers for `"5m"` or `"8"`. Raises BadDocument."""
    content = parse_json(text)
    entries: Any = cast("dict[str, Any]", content).get("learned_limits") if isinstance(content, dict) else None
    for entry in cast("list[Any]", entries) if isinstance(entries, list) else ():
        fields = cast("dict[str, Any]", entry) if isinstance(entry, dict) else {}  # the decoder reports anything else
        if isinstance(fields.get("limits"), dict):
            fields["limits"] = dict(_plain_limit(*each) for each in fields["limits"].items())
        if (world_size := whole_number_of(fields.get("world_size"))) is not None:
            fields["world_size"] = world_size
    return msgspec.json.encode(content)


def _plain_limit(name: str, given: object) -> tuple[str, float]:
    if (seconds := seconds_of(given)) is None:
        rule = f"the timeout of {excerpt(name)} must be a duration, not {excerpt(repr(given))}"
        raise BadDocument(rule, 'write for example "90s"')
    return plain_key(name) if plain_key(name) in OTHERS else name, seconds


def limits_in(settings: Settings, program: str, world_size: int) -> LearnedLimits:
    """Return the current values in `settings` of the learnable timeouts: those of sections and heartbeats."""
    limits = {**settings.section_timeouts, **{name: getattr(settings, name) for name in OTHERS}}
    finite = {name: limit for name, limit in limits.items() if limit != OFF}
    return LearnedLimits(program, world_size, configured_limits(settings), limits=finite)


def shortest_timeout(settings: Settings) -> float:
    """Return the shortest timeout after which a rank can be found to hang; OFF if hang detection is off."""
    general = min(settings.soft_timeout, settings.hard_timeout)
    others = (*settings.section_timeouts.values(), *(getattr(settings, name) for name in OTHERS))
    return OFF if general == OFF else min(general, *others)


def limit_set(settings: Settings, name: str) -> float:
    """Return the configured timeout for a section or setting name."""
    return getattr(settings, name) if name in OTHERS else settings.section_timeouts.get(name, OFF)


def configured_limits(settings: Settings) -> str:
    """Return the configured values of all section and rank heartbeat timeouts as one string."""
    others = (f"{name}={getattr(settings, name):g}" for name in OTHERS)
    return ",".join((settings.rank_section_timeouts, *others))
