"""Recognizes numbers that a trainer has read from a clock.

No two runs agree on such a number, so what happens to it depends on its use: a seed is restored, the start of a timer
stays as the new process has set it, and a comparison of two runs ignores it.
"""

import time

_NEAR_S = 6 * 3600
_TIMER_S = 24 * 3600
"""How long ago a timer may have been started."""


def is_near_unix_time(value: float, per_second: int = 1) -> bool:
    """Whether `value` is within a few hours of the present, before or after it."""
    return abs(value - time.time() * per_second) < _NEAR_S * per_second


def is_clock_seed(value: object) -> bool:
    """Whether `value` is the present time as an integer, which scripts use as a seed."""
    if type(value) is not int or not 10**9 <= value < 10**20:
        return False
    return any(is_near_unix_time(value, per_second) for per_second in (1, 10**3, 10**6, 10**9))


def is_timer_start(value: object) -> bool:
    """Whether `value` is a recent result of `time.time`, `time.monotonic` or `time.perf_counter`."""
    if type(value) is not float or value.is_integer():
        return False
    return 0 <= time.time() - value < _TIMER_S or 0 <= time.monotonic() - value < min(_TIMER_S, value / 100)
