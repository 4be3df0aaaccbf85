"""The findings that precede a fault, and the moves for them; see `phases/preventive_moves.py`."""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from ....protocol.checkpoints import SaveId
from ....protocol.reports.node_health import LASTING, HealthFinding, Problem
from .roster import Roster, SlotRecord


class PlannedMove(NamedTuple):
    """A move, from its planning until the next round begins.

    why: The reason of its planned restart.
    slots: The slots that it leaves out. With `granularity=node`, these are more than those of `findings`.
    """

    why: str
    findings: dict[SlotRecord, HealthFinding]
    slots: list[SlotRecord]


class PreventiveMoves(msgspec.Struct):
    """Times are ages of the attempt in seconds, because those outlast a failover."""

    by_slot: dict[SlotRecord, HealthFinding] = {}
    """The worst finding that an agent currently has about each slot."""
    drained: dict[str, str] = {}
    """Describes the state of each node that Slurm has in DRAIN or FAIL."""
    logged: set[tuple[str, str]] = set()
    """The node and the text of the agents' findings that have had their line."""
    reviewed: tuple[object, ...] = ()
    """The circumstances of the latest review; empty after new findings."""
    left: set[SlotRecord] = set()
    """The slots that a move has left."""
    explained: set[SlotRecord] = set()
    """The slots for whose present finding the log has said why their ranks stay."""
    planned_at: list[float] = []
    """When the latest moves were planned."""
    called_off: int = 0
    """How many moves in a row were called off."""
    free_rounds: int = 0
    """The rounds that only a move or a first vote has caused. They do not count against `max_iterations`."""
    before_memory_error: SaveId | None = None
    """The newest durable checkpoint when the job first trained on after an uncorrectable memory error."""

    def forget(self, records: Iterable[SlotRecord]) -> None:
        """Forget the slots of an agent that another process has replaced."""
        for record in records:
            self.by_slot.pop(record, None)
            self.left.discard(record)
            self.explained.discard(record)
            self.reviewed = ()

    def findings(self, roster: Roster) -> dict[SlotRecord, HealthFinding]:
        """Return the worst finding about each slot that is not lost, from the worst slot on."""
        found: dict[SlotRecord, HealthFinding] = {}
        for node, text in self.drained.items():
            for agent in roster.on_node(node):
                found |= dict.fromkeys(agent.slots.values(), HealthFinding(Problem.MINOR, text))
        found |= self.by_slot
        records = [record for record in found if not record.agent.lost]
        records.sort(key=lambda record: (severity(found[record]), record.order, record.index))
        return {record: found[record] for record in records}


def severity(finding: HealthFinding) -> tuple[int, int]:
    """Return the key that sorts the worst of the `LASTING` findings first."""
    return LASTING.index(finding.problem), -finding.damage
