"""The results of straggler detection. A straggler is a rank whose own work is so slow that the others wait for it."""

import msgspec


class Straggler(msgspec.Struct, frozen=True, array_like=True):
    """One slow rank.

    slower: the duration of its work as a multiple of the baseline.
    by_past: whether the baseline is the rank's own past instead of its peers.
    lost_s: the seconds that it has added to the job's steps during `slow_s`.
    slow_s: the seconds since it became slow or the round began.
    cause: a description of what is slow; empty if nothing stands out.
    """

    rank: int
    slower: float
    by_past: bool
    lost_s: float
    slow_s: float
    cause: str = ""


class Score(msgspec.Struct, frozen=True, array_like=True):
    """A rank's speed relative to its peers and to its own past: 0.5 is half as fast. None without a baseline."""

    rank: int
    relative: float | None
    individual: float | None


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """The minimum, the median and the maximum of all ranks' scores for one baseline."""

    least: float
    median: float
    most: float


class Scores(msgspec.Struct, frozen=True, array_like=True):
    """A periodic report of the slowest and the fastest ranks, each ordered from slow to fast.

    ranks: the number of ranks that have a score.
    lost_s: the seconds that stragglers added to the steps during the last `seconds`.
    relative, individual: None if no rank has that score.
    """

    slowest: tuple[Score, ...]
    fastest: tuple[Score, ...]
    ranks: int
    lost_s: float
    seconds: float
    relative: Summary | None = None
    individual: Summary | None = None
