"""The evidence against nodes on which failures recur; see `policies/nodes/suspect_nodes.py`."""

from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from ....protocol.faults import Fault
from ....protocol.names import NO_ROUND
from .progress import Progress


@dataclass(slots=True)
class NodeStreak:
    """Consecutive failures without progress that have the same symptom (`blame.symptom_of`)."""

    node: str | None = None
    """The node to which all of them point; None if there is no such node."""
    symptom: str = ""
    count: int = 0


@dataclass(slots=True)
class FailedImports:
    """The nodes on which an import has ended a process before the first round; see `processes/failed_imports.py`."""

    faults: dict[str, Fault] = field(default_factory=dict[str, Fault])
    undecided: list[str] = field(default_factory=list[str])
    awaiting: set[str] = field(default_factory=set[str])
    """The nodes that have had that error in the current round, while it waits for the others."""
    retries: int = 0
    """How often the job has retried such an error in place, without progress since `retried_at`."""
    retried_at: Progress | None = None


class Exclusion(msgspec.Struct, frozen=True, omit_defaults=True):
    """The exclusion of a node or of some of its slots, until the job's progress confirms it.

    ranks: the ranks that have left the slots.
    symptom, failures: as in the `NodeStreak` that has led to the exclusion.
    reached, round: the parts of `since`.
    is_refuted: the failure has recurred without the node.
    """

    node: str
    slots: tuple[str, ...]
    ranks: tuple[int, ...]
    symptom: str
    failures: int
    reached: tuple[int, int]
    is_refuted: bool = False
    round: int = NO_ROUND

    @property
    def since(self) -> Progress:
        """Progress since this mark confirms the exclusion."""
        return Progress(*self.reached, self.round)

    def for_next_attempt(self) -> "Exclusion":
        return replace(self, round=NO_ROUND)
