"""What a hot spare does when the ranks have completed a resilient function."""

from enum import IntEnum


class SpareMode(IntEnum):
    """What a process reports about its function at the restart barrier."""

    RETURNS_NONE = 0
    """The script can recognize a hot spare by the function's result."""
    RETURNS = 1
    """The script has asked for hot spares, and can recognize one only by its RANK, which is therefore no rank's."""
    WAITS = 2
    """The script does not know of hot spares. One returns only to follow the ranks to another function, and the job
    depends neither on its exit nor on its exit code."""
