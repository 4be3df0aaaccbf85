"""How long sections took with the slowest of an agent's ranks: the controller is told what is new. Pure."""

from collections.abc import Iterable

from ....protocol.config.section_limits import SeenTime
from ....protocol.messages.controller_agent import SectionTimes


class SlowestTimes:
    """What this agent has seen, by the number of ranks of a round."""

    def __init__(self) -> None:
        self._known: dict[int, SectionTimes] = {}

    def add(self, world_size: int, seen: Iterable[SeenTime], group_timeout_s: float) -> SectionTimes | None:
        """Take what one process has seen. Returns all that is to be told; None if nothing is new."""
        known = self._known.get(world_size, SectionTimes(world_size, ()))
        times = {each.name: each for each in known.seen}
        for each in seen:
            times[each.name] = each.with_other(times.get(each.name, each))
        timeouts = [timeout for timeout in (known.group_timeout_s, group_timeout_s) if timeout > 0]
        news = SectionTimes(world_size, tuple(times.values()), min(timeouts, default=0.0))
        if news == known:
            return None
        self._known[world_size] = news
        return news
