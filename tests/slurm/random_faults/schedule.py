"""Draws the faults of a seed."""

import random
from enum import StrEnum, auto
from typing import NamedTuple

SLURMD_TIMEOUT_S = 45


class Kind(StrEnum):
    """Each is carried out by the method of `Trial` that has its name."""

    KILLED_RANK = auto()
    EARLY_REBOOT = auto()
    LATE_REBOOT = auto()
    RESTARTED_POD = auto()
    PREEMPTION = auto()
    TIME_LIMIT = auto()
    RESTARTED_SLURMCTLD = auto()
    REQUEUE_WITHOUT_SLURMCTLD = auto()


class Fault(NamedTuple):
    """`victim` selects one of the ranks or nodes that the job has by then. An outage lasts for `outage_s`."""

    kind: Kind
    victim: int = 0
    outage_s: int = 0


def draw(seed, count):
    """Return `count` faults. Every kind occurs if there are enough, and the time limit, which takes minutes, once."""
    chance = random.Random(seed)
    kinds = list(Kind)
    kinds += chance.choices([kind for kind in Kind if kind is not Kind.TIME_LIMIT], k=max(count - len(kinds), 0))
    chance.shuffle(kinds)
    return [Fault(kind, chance.randrange(6), chance.randrange(SLURMD_TIMEOUT_S // 2)) for kind in kinds[:count]]
