"""How an agent's ranks have spent the time from the beginning of a round to the end of its first step.

The clocks of two nodes differ, so a report has only durations. An *age* is the time from an event to the report.
"""

from enum import StrEnum

import msgspec


class RestartPart(StrEnum):
    """The parts of a restart, in their usual order. The values are JSON keys."""

    STOP = "stop"
    PROCESSES = "processes"
    GROUPS = "groups"
    SETUP = "setup"
    RESTORE = "restore"
    FIRST_STEP = "first_step"


class RankStart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The start of one rank. None means that the script gives no sign of that event.

    trained_age_s: The age of the first step's end.
    entered_age_s: The age of the round's beginning. It is None in an unmodified script.
    steps_age_s: The age of the first step's beginning.
    restore_age_s: The age of the restore's beginning.
    groups_s, restore_s: The total time in the creation of process groups, and in the restore.
    own_s: The time in each part without the measured waits for other ranks.
    has_compiled: Whether `torch.compile` has run in the round.
    """

    rank: int
    trained_age_s: float
    entered_age_s: float | None = None
    steps_age_s: float | None = None
    restore_age_s: float | None = None
    groups_s: float | None = None
    restore_s: float | None = None
    own_s: dict[RestartPart, float] = {}
    has_compiled: bool = False


class RanksStarted(msgspec.Struct, frozen=True, tag="ranks_started"):
    """An agent's ranks have finished the first step of `round`. An agent reports each rank once, and not in round 0."""

    round: int
    ranks: tuple[RankStart, ...]
