"""The moves for findings that precede a fault; see `policies/moves/preventive_moves.py`."""

from typing import NamedTuple

import msgspec

from ....protocol.checkpoints import SaveId
from ....protocol.names import NO_ROUND, AgentName
from .doubts import Doubt
from .roster import SlotRecord


class PlannedMove(NamedTuple):
    """A move, from its planning until the next round begins.

    why: The reason of its planned restart.
    findings: Empty if the ranks only need new processes; see `policies/moves/returned_ports.py`.
    """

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
    returned_ports: dict[AgentName, tuple[str, ...]] = {}
    """The ports that work again, but that the processes of `ports_round` do not use."""
    ports_round: int = NO_ROUND
    ports_warned_round: int = NO_ROUND
