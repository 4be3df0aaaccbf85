"""Heartbeat scheduling that makes different agents send at the same moments.

One wake-up costs the controller as much as reading twenty heartbeats, so agents align their heartbeats to *ticks* of
the wall clock. Correctness does not depend on synchronized clocks: the delay never exceeds the heartbeat interval.
"""

from math import ceil

TICK_S = 0.25
"""Maximum length of a tick. A heartbeat interval is a whole number of ticks."""
MIN_TICKS = 4
"""Minimum number of ticks per interval. Alignment shortens an interval by at most one tick."""


def until_next_beat_s(interval_s: float, wall: float) -> float:
    """Return the seconds until the next heartbeat, given that the last one was sent at Unix time `wall`."""
    tick_s = interval_s / max(ceil(interval_s / TICK_S), MIN_TICKS)
    return interval_s - wall % tick_s
