"""Selects the steps that `replay_every` reruns, and diagnoses a difference between two runs. No IO.

All ranks of a round pass in the same values, so they reach the same decision. A third run shows which of the first two
was wrong:

| third run matches | history                                                | diagnosis         |
|-------------------|--------------------------------------------------------|-------------------|
| the second        | this is the first rerun step of the round              | warm-up, no fault |
| one of the two    | differences are rare                                   | transient         |
| one of the two    | frequent, and on one rank too often to be chance       | faulty device     |
| one of the two    | frequent, on several or changing ranks                 | not deterministic |
| neither           | earlier steps were reproducible, and one rank differs  | faulty device     |
| neither           | otherwise                                              | not deterministic |

The first step of a round is special because DDP rebuilds its buckets after the first run, which changes the order of
summation.
"""

from enum import Enum

from .agreement import RankMaximum

OFTEN = 3
"""Differences count as frequent once this many occur within `RECENT` rerun steps."""
RECENT = 100
"""Number of rerun steps for which a difference is remembered."""
CHANCE = 1000
"""Nondeterminism can hit the same rank repeatedly by chance. A device is suspected only once the odds of that are at
most one in this number. With two ranks, that takes 11 differences.
"""


class ThirdRun(int, Enum):
    """Which earlier run the third run of a step matches. The maximum over all ranks is used."""

    LIKE_SECOND = 0
    LIKE_FIRST = 1
    LIKE_NONE = 2


class MismatchCause(Enum):
    """The diagnosis for a step whose runs differ."""

    WARM_UP = "warm-up"
    TRANSIENT = "transient"
    DEVICE = "device"
    """A device is suspected, so the step must be rerun on another one."""
    NOT_DETERMINISTIC = "not deterministic"
    """Periodic reruns stop for the rest of the round."""


class RerunSchedule:
    """Selects the steps of one round that `replay_every` reruns, and remembers recent differences between runs."""

    def __init__(self, every: int | None, doubted: tuple[int, ...]) -> None:
        """Rerun one step in `every` (None: no reruns), and the `doubted` steps, in which a device was suspected."""
        self._every = every
        self._doubted = doubted
        self._is_on = every is not None
        self._begun = 0
        """Number of steps selected for a rerun so far."""
        self._differing: list[tuple[int, int | None]] = []
        """The recent differences: the value of `_begun` at the time, and the rank if only one differed."""

    def begin(self, step: int) -> bool:
        """Return whether to rerun `step`. A round's first step is always rerun, to detect nondeterminism early."""
        if self._every is None:
            return False
        due = step in self._doubted or (self._is_on and (not self._begun or step % self._every == 0))
        self._begun += due
        return due

    def diagnose(self, step: int, who: RankMaximum, third: ThirdRun, *, world_size: int) -> MismatchCause:
        """Diagnose a difference between two runs of `step`. `who` identifies the ranks on which they differed."""
        if third is ThirdRun.LIKE_SECOND and self._begun == 1:
            return MismatchCause.WARM_UP
        if third is not ThirdRun.LIKE_NONE:
            self._differing = [each for each in self._differing if self._begun - each[0] < RECENT]
            self._differing.append((self._begun, who.first if who.is_single_rank else None))
            if len(self._differing) < OFTEN:
                return MismatchCause.TRANSIENT
            ranks = {rank for _, rank in self._differing}
            is_device = len(ranks) == 1 and None not in ranks and world_size > 1
            if is_device and world_size ** (len(self._differing) - 1) < CHANCE:
                return MismatchCause.TRANSIENT
        else:
            is_device = who.is_single_rank and self._begun - 1 > len(self._differing) and step not in self._doubted
        if is_device:
            return MismatchCause.DEVICE
        self._is_on = False
        return MismatchCause.NOT_DETERMINISTIC
