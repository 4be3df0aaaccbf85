"""Which steps run twice though nothing was rejected, and what it means if they do not give the same. Pure.

The ranks of a round give the same to it, so they decide alike. A third run says which of the first two was wrong:

| third run          | known                                          | meaning           |
|--------------------|------------------------------------------------|-------------------|
| like the second    | it is the first replayed step of the round     | sound             |
| like one of them   | it is seldom so                                | transient         |
| like one of them   | it is often so, on the same rank by no chance  | device            |
| like one of them   | it is often so, on several or on changing ranks| not deterministic |
| like none          | others gave the same, and one rank differs     | device            |
| like none          | else                                           | not deterministic |

In the first step of a round torch may do things in another order: DDP arranges its buckets anew after the first run.
"""

from enum import Enum

from .agreement import Greatest

OFTEN = 3
"""Differences, among ..."""
RECENT = 100
"""... replayed steps."""
CHANCE = 1000
"""Where all ranks differ now and then, it is always the same one by chance: seldom enough is once in so many times. Of
two ranks that takes 11 differences."""


class Third(int, Enum):
    """What the third run of a step gave. The greatest of all ranks counts."""

    LIKE_SECOND = 0
    LIKE_FIRST = 1
    LIKE_NONE = 2


class Meaning(Enum):
    SOUND = "sound"
    TRANSIENT = "transient"
    DEVICE = "device"
    """Another one is to compute the step."""
    NOT_DETERMINISTIC = "not deterministic"
    """No further step of the round is replayed."""


class Replays:
    """Of one round."""

    def __init__(self, every: int | None, doubted: tuple[int, ...]) -> None:
        """every: so many steps; None: never. doubted: steps in which a device was suspected"""
        self._every = every
        self._doubted = doubted
        self._is_on = every is not None
        self._begun = 0
        """Replayed steps."""
        self._differing: list[tuple[int, int | None]] = []
        """The last ones that did not give the same: which of those steps it was, and the rank if it was one."""

    def begin(self, step: int) -> bool:
        """Whether `step` is replayed. The first one of a round is, so that it is soon known whether that can work."""
        if self._every is None:
            return False
        due = step in self._doubted or (self._is_on and (not self._begun or step % self._every == 0))
        self._begun += due
        return due

    def judge(self, step: int, who: Greatest, third: Third, *, world_size: int) -> Meaning:
        """Two runs of `step` have differed. who: on which ranks"""
        if third is Third.LIKE_SECOND and self._begun == 1:
            return Meaning.SOUND
        if third is not Third.LIKE_NONE:
            self._differing = [each for each in self._differing if self._begun - each[0] < RECENT]
            self._differing.append((self._begun, who.first if who.is_of_one else None))
            if len(self._differing) < OFTEN:
                return Meaning.TRANSIENT
            ranks = {rank for _, rank in self._differing}
            is_device = len(ranks) == 1 and None not in ranks and world_size > 1
            if is_device and world_size ** (len(self._differing) - 1) < CHANCE:
                return Meaning.TRANSIENT
        else:
            is_device = who.is_of_one and self._begun - 1 > len(self._differing) and step not in self._doubted
        if is_device:
            return Meaning.DEVICE
        self._is_on = False
        return Meaning.NOT_DETERMINISTIC
