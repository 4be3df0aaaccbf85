"""Measures the time that a rank loses in stalls, for goodput. It has no effect on hang detection.

The first ping after every WINDOW_NS closes a *window* of whole steps, so fast steps pay only for one comparison. A
window's *excess* is its duration beyond the usual time of its steps. A large excess is a stall, unless it is work:

- Time in a pause, or in a section that most steps do not use, is declared work. Checkpoints have their own total.
- An excess during which the main thread computes is undeclared work, such as an evaluation or a compilation. CPU time
  alone does not show that, because a thread that waits for a GPU spins. So the rank must also not have waited for other
  ranks. Some of those waits are invisible, so an excess of over LONG_NS must also have loaded batches.

"Usual" is the median of the windows before *and after*. A lasting change of speed, such as a straggler or longer
sequences, is therefore no stall. The newest windows are judged again as more follow, so the totals can fall.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from time import thread_time_ns
from typing import NamedTuple

from ....protocol.optional.switches import STRAGGLER_TIMING
from ...shared.beat_page import (
    W_COLLECTING,
    W_IRREGULAR,
    W_LOADING,
    W_PAUSE_MAX,
    W_PAUSED,
    W_STALLED,
    W_STEP,
    W_STRIDE,
    W_WAITED,
)
from ...shared.step_times import section_totals

WINDOW_NS = 100_000_000
NEIGHBOURS = 5
"""A window is compared with this many windows on each side."""
SHORTEST_NS, SHORTEST_SHARE = 200_000_000, 0.25
"""A stall lasts at least this long, and at least this share of a usual step. Anything shorter is normal variation."""
LONG_NS = 30_000_000_000
BUSY_SHARE, OWN_SHARE = 0.1, 0.25
"""Undeclared work uses the CPU for this share of the excess, and is not a wait for other ranks for this share."""


class _Times(NamedTuple):
    """A rank's totals at a ping, or their growth in a window. Times are in nanoseconds."""

    steps: int
    wall: int
    waited: int
    computed: int
    loading: int
    paused: int
    sections: Sequence[int]

    def since(self, before: "_Times") -> "_Times":
        sections = [new - old for new, old in zip(self.sections, before.sections, strict=True)]
        return _Times(
            self.steps - before.steps, self.wall - before.wall, self.waited - before.waited,
            self.computed - before.computed, self.loading - before.loading, self.paused - before.paused, sections,
        )  # fmt: skip


class StallMeter:
    """Measures the stalls of one round. A ping at or after the time `due` calls `measure`."""

    __slots__ = ("_irregular", "_stalled", "_totals", "_unsettled", "_windows", "due")

    def __init__(self) -> None:
        self.due = 0
        self._totals: _Times | None = None
        self._windows: deque[_Times] = deque(maxlen=2 * NEIGHBOURS + 1)
        self._unsettled = 0
        """How many of the newest windows will be judged again."""
        self._stalled = self._irregular = 0
        """The totals of all earlier windows."""

    @STRAGGLER_TIMING.local(default=(0, 0))
    def measure(self, words: "memoryview[int]", now: int) -> tuple[int, int]:
        """Close the window that ends with the ping at `now`, and return the values of W_STALLED and W_IRREGULAR."""
        self.due = now + WINDOW_NS
        computed = thread_time_ns() - words[W_COLLECTING]
        before = self._totals
        self._totals = _Times(
            steps=words[W_STEP],
            wall=now,
            waited=words[W_WAITED],
            computed=computed,
            loading=words[W_LOADING],
            paused=words[W_PAUSED],
            sections=section_totals(words, now),
        )
        window = self._totals.since(before or self._totals)
        if not window.steps or words[W_PAUSE_MAX]:  # a repeated ping declares other work, like a pause
            return words[W_STALLED], words[W_IRREGULAR]
        if window.steps < 0:  # the trainer counts each epoch's steps from the start
            window = window._replace(steps=max(words[W_STRIDE], 1))
        self._windows.append(window)
        self._unsettled += 1
        return self._judge_newest()

    def _judge_newest(self) -> tuple[int, int]:
        windows = list(self._windows)
        results = _judge(windows, range(len(windows) - self._unsettled, len(windows)))
        stalled = self._stalled + sum(each for each, _ in results)
        irregular = self._irregular + sum(each for _, each in results)
        if self._unsettled > NEIGHBOURS:
            self._unsettled -= 1
            self._stalled += results[0][0]
            self._irregular += results[0][1]
        return stalled, irregular


def _median(values: Iterable[float]) -> float:
    """Return the lower median. Importing `statistics` in a rank would clash with a script's module of that name."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]


def _judge(windows: list[_Times], places: range) -> list[tuple[int, int]]:
    """Return the stalled time and the irregular own time of the windows at `places`."""
    columns = zip(*(each.sections for each in windows), strict=True)
    rare = [number for number, column in enumerate(columns) if any(column) and _median(column) <= 0]
    declared = [max(each.paused, sum(each.sections[number] for number in rare)) for each in windows]
    step = _median((each.wall - spent) / each.steps for each, spent in zip(windows, declared, strict=True))
    own = _median((each.wall - each.waited) / each.steps for each in windows)
    waited = _median(each.waited / each.steps for each in windows)
    computed = _median(each.computed / each.steps for each in windows)
    loading = _median(each.loading / each.steps for each in windows)

    def judged(place: int) -> tuple[int, int]:
        window = windows[place]
        steps = window.steps
        shortest = max(SHORTEST_NS, SHORTEST_SHARE * step * steps)
        own_excess = window.wall - window.waited - own * steps
        irregular = int(own_excess) if own_excess > shortest else 0
        excess = window.wall - declared[place] - step * steps
        if any(window.sections[number] for number in rare):  # a section's total leaves out the waits within it
            excess -= max(window.waited - waited * steps, 0)
        # The waits of a GPU are known only in the next window.
        waits = sum(max(each.waited - waited * each.steps, 0) for each in windows[place : place + 2])
        is_work = (
            window.computed - computed * steps - declared[place] > BUSY_SHARE * excess
            and excess - waits > OWN_SHARE * excess
            and (excess < LONG_NS or window.loading > 2 * loading * steps)
        )
        return int(excess) if excess > shortest and not is_work else 0, irregular

    return [judged(place) for place in places]
