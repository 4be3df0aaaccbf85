"""What a rank reports once it has restored its state."""

from enum import Enum

import msgspec


class RestoreSource(str, Enum):
    """Where a restore has read data, on the rank's own node or on another."""

    MEMORY = "memory"
    """A staging buffer of an earlier round."""
    LOCAL = "local"
    DURABLE = "durable"


class RestoreReport(msgspec.Struct, frozen=True, tag="restore_report"):
    """A rank has no more use for the checkpoint that `round` resumes from.

    sources: The bytes that it has read from each source. Empty if the trainer has loaded another checkpoint.
    """

    round: int
    rank: int
    sources: dict[RestoreSource, int]
