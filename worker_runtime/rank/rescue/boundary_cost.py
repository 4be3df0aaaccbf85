"""Decides whether the snapshots at the step boundaries cost too much for `rescue = auto`."""

from math import ceil
from time import monotonic

JUDGED_STEPS = 20
FREE_S = 0.01
AFFORDED_SHARE = 0.01
"""A step boundary is too slow if its CPU time is above both FREE_S and this share of the step."""


def is_too_slow(cost_s: float, step_s: float) -> bool:
    return cost_s > max(FREE_S, AFFORDED_SHARE * step_s)


class BoundaryCost:
    """Decides whether `rescue = auto` gives up.

    Of each JUDGED_STEPS boundaries only the cheapest counts, so that neither a full scan nor a garbage collection does.

    Attributes:
        excessive_ms: The cost of a boundary once that is found too high, and 0 until then.
    """

    def __init__(self) -> None:
        self.excessive_ms = 0
        self._costs: list[float] = []
        self._began = monotonic()

    def note(self, cpu_s: float) -> None:
        self._costs.append(cpu_s)
        if len(self._costs) < JUDGED_STEPS:
            return
        if self.is_about_to_give_up and not self.excessive_ms:
            self.excessive_ms = ceil(1000 * min(self._costs))
        self._costs = []
        self._began = monotonic()

    @property
    def is_about_to_give_up(self) -> bool:
        steps = len(self._costs)
        return steps >= JUDGED_STEPS - 1 and is_too_slow(min(self._costs), (monotonic() - self._began) / steps)
