"""The moves for findings that precede a fault; see `policies/moves/preventive_moves.py`."""

from typing import NamedTuple

import msgspec

from ....protocol.checkpoints import SaveId
from .doubts import Doubt
from .roster import SlotRecord


class PlannedMove(NamedTuple):
    """A move, from its planning until the next round begins. `why` is the reason of its planned restart."""

    why: str
    findings: dict[SlotRecord, Doubt]


class PreventiveMoves(msgspec.Struct):
    """Times are ages of the attempt in seconds, because those outlast a failover."""

    logged: set[tuple[str, str]] = set()
    """The node and the text of the agents' findings that have had their line."""
    reviewed: tuple[object, ...] = ()
    """The circumstances of the latest review."""
    explained: dict[SlotRecord, Doubt] = {}
    """The finding for which the log has last said why a slot's rank stays."""
    planned_at: list[float] = []
    """When the latest moves were planned."""
    called_off: int = 0
    """How many moves in a row were called off."""
    free_rounds: int = 0
    """The rounds that only a move or a first vote has caused. They do not count against `max_iterations`."""
    before_memory_error: SaveId | None = None
    """The newest durable checkpoint when the job first trained on after an uncorrectable memory error."""
