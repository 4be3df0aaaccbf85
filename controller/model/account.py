"""The GPU time and the steps of a training, for any period. Each rank counts as one GPU.

Hot spares do not count. Between two jobs, the ranks of the earlier one count. The time of a job whose run directory is
missing is `unknown`. The steps gained are those that ran for the first time and were not abandoned, including skipped
ones.
"""

from bisect import bisect_right
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import msgspec

from .types import PART_LABELS, AnyPart, Part

HOUR_S = 3600.0


class Account(msgspec.Struct, frozen=True):
    """What a training has gained and spent in one period.

    gpu_hours: has every part. None if no step was timed, so that training cannot be told from losses.
    """

    steps_gained: int
    gpu_hours: dict[AnyPart, float] | None

    @property
    def all_hours(self) -> float:
        return sum((self.gpu_hours or {}).values())

    @property
    def losses(self) -> dict[AnyPart, float]:
        """The GPU-hours of each part that is not productive."""
        return {part: hours for part, hours in (self.gpu_hours or {}).items() if part is not Part.PRODUCTIVE}

    @property
    def lost_hours(self) -> float:
        return sum(self.losses.values())

    @property
    def goodput(self) -> float | None:
        """The productive share of the GPU-hours, from 0 to 1."""
        if self.gpu_hours is None or not self.all_hours:
            return None
        return self.gpu_hours[Part.PRODUCTIVE] / self.all_hours


def total_of(accounts: Sequence[Account]) -> Account:
    """Return the sum of `accounts`. Its GPU-hours are those that are known."""
    known = [each.gpu_hours for each in accounts if each.gpu_hours is not None]
    hours = {part: sum(each[part] for each in known) for part in PART_LABELS}
    return Account(sum(each.steps_gained for each in accounts), hours if known else None)


class _Entry(NamedTuple):
    """An amount that is spread evenly from `began` to `until`."""

    began: float
    until: float
    amount: float

    def before(self, at: float) -> float:
        if at >= self.until:
            return self.amount
        if at <= self.began:
            return 0.0
        return self.amount * (at - self.began) / (self.until - self.began)


class _Sum:
    """The running total of entries that follow each other in time."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        self._totals = [0.0]
        """The total before each entry, and after the last."""

    def add(self, began: float, until: float, amount: float) -> None:
        if self._entries:  # the clocks of two controllers may disagree
            began = max(began, self._entries[-1].until)
        self._entries.append(_Entry(began, max(until, began), amount))
        self._totals.append(self._totals[-1] + amount)

    def before(self, at: float) -> float:
        place = bisect_right(self._entries, at, key=lambda entry: entry.until)
        return self._totals[place] + sum(entry.before(at) for entry in self._entries[place : place + 1])


class Ledger:
    """When a training has spent its GPU time and gained its steps. `Timeline` fills it in the order of time."""

    def __init__(self) -> None:
        self._gpu_seconds = {part: _Sum() for part in PART_LABELS}
        self._steps = _Sum()

    def spend(self, began: float, until: float, part: AnyPart, gpu_seconds: float) -> None:
        self._gpu_seconds[part].add(began, until, gpu_seconds)

    def gain(self, began: float, until: float, steps: float) -> None:
        self._steps.add(began, until, steps)

    def steps(self, since: float = -inf, until: float = inf) -> int:
        """Return the steps that were gained in a period. Those of adjoining periods add up."""
        return round(self._steps.before(until)) - round(self._steps.before(since))

    def gpu_hours(self, since: float = -inf, until: float = inf) -> dict[AnyPart, float]:
        return {part: (each.before(until) - each.before(since)) / HOUR_S for part, each in self._gpu_seconds.items()}
