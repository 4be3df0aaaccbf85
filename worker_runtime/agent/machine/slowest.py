"""Tracks the longest section durations among an agent's ranks, so that only changes are reported. Pure."""

from collections.abc import Iterable

from ....protocol.config.section_limits import SeenTime
from ....protocol.messages.controller_agent import SectionTimes


class SlowestTimes:
    """The longest section durations on this agent, by world size."""

    def __init__(self) -> None:
        self._known: dict[int, SectionTimes] = {}

    def add(self, world_size: int, seen: Iterable[SeenTime], group_timeout_s: float) -> SectionTimes | None:
        """Merge one process's section durations. Return the merged ones to report, or None if they are unchanged."""
        known = self._known.get(world_size, SectionTimes(world_size, ()))
        times = {section.name: section for section in known.seen}
        for section in seen:
            times[section.name] = section.with_other(times.get(section.name, section))
        timeouts = [timeout for timeout in (known.group_timeout_s, group_timeout_s) if timeout > 0]
        merged = SectionTimes(world_size, tuple(times.values()), min(timeouts, default=0.0))
        if merged == known:
            return None
        self._known[world_size] = merged
        return merged
