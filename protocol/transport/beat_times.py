"""When an agent sends its heartbeats: at moments that it shares with other agents.

To wake up costs the controller as much as to read twenty heartbeats. So they come at whole *ticks* of the wall clock,
on which the machines of a cluster agree. That decides nothing: with any clock, no pause is longer than the interval.
"""

from math import ceil

TICK_S = 0.25
"""At most; an interval is a whole number of ticks."""
FEWEST_TICKS = 4
"""Of an interval: no pause is shorter by more than one."""


def until_next_beat_s(interval_s: float, wall: float) -> float:
    """The pause after a heartbeat that was sent at `wall`, in seconds since 1970."""
    tick_s = interval_s / max(ceil(interval_s / TICK_S), FEWEST_TICKS)
    return interval_s - wall % tick_s
