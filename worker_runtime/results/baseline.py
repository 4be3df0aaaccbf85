"""What a result usually is, from the last ones that were accepted: by this a sudden great value is known. Pure.

Median and median deviation follow a loss that falls, and one spike among the values does not move them.
"""

from collections import deque
from copy import deepcopy
from math import inf, isfinite
from statistics import median

KEPT = 64
"""Values that count."""
LEAST = 16
"""With fewer, nothing is known yet."""
SPREADS = 10.0
"""A value that is so many spreads above the median is a spike."""
LEAST_SPREAD = 0.05
"""Of the median: values that hardly differ are no reason to call the next one a spike."""
DEVIATION_TO_SPREAD = 1.4826
"""Makes a standard deviation of the median deviation of normally distributed values."""


class Baseline:
    """The recent values of one check."""

    def __init__(self) -> None:
        self._values: deque[float] = deque(maxlen=KEPT)
        self._limit: float | None = None
        """Computed on demand, because most checks do not look for spikes."""
        self._unscaled: Baseline | None = None
        """The same values, each divided by the loss scale of its step. Only kept under a gradient scaler."""

    @property
    def limit(self) -> float:
        """A greater absolute value is a spike; infinite as long as nothing is known."""
        if self._limit is None:
            self._limit = self._find_limit() if len(self._values) >= LEAST else inf
        return self._limit

    def limit_at(self, scale: float) -> float:
        """Return the limit for a step with this loss scale.

        A checked value may or may not be proportional to the scale, so a spike must exceed the limit of both readings.
        """
        return self.limit if self._unscaled is None else max(self.limit, self._unscaled.limit * scale)

    def add(self, value: float, scale: float = 1.0) -> None:
        """Record an accepted value of a step with the loss scale `scale`. Overflowed values are left out."""
        if not isfinite(value):
            return
        if self._unscaled is None and scale != 1.0:
            self._unscaled = deepcopy(self)
        if self._unscaled is not None and scale > 0:
            self._unscaled.add(value / scale)
        self._values.append(abs(value))
        self._limit = None

    def _find_limit(self) -> float:
        middle = median(self._values)
        spread = DEVIATION_TO_SPREAD * median(abs(each - middle) for each in self._values)
        return middle + SPREADS * max(spread, LEAST_SPREAD * middle)
