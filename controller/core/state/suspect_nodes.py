"""The evidence against nodes on which failures recur; see `policies/nodes/suspect_nodes.py`."""

from dataclasses import dataclass

import msgspec

from ....protocol.faults import Fault


@dataclass(slots=True)
class NodeStreak:
    """Consecutive failures without progress that have the same symptom (`blame.symptom_of`)."""

    node: str | None = None
    """The node to which all of them point; None if there is no such node."""
    symptom: str = ""
    count: int = 0


@dataclass(slots=True)
class FailedImport:
    """The first process that an import has ended before the first round; see `processes/failed_imports.py`."""

    node: str
    fault: Fault
    is_decided: bool = False


class Exclusion(msgspec.Struct, frozen=True):
    """The exclusion of a node or of some of its slots, until the job's progress confirms it.

    ranks: the ranks that have left the slots.
    symptom, failures: as in the `NodeStreak` that has led to the exclusion.
    reached: the resilient function and the step beyond which the exclusion is confirmed.
    is_refuted: the failure has recurred without the node.
    """

    node: str
    slots: tuple[str, ...]
    ranks: tuple[int, ...]
    symptom: str
    failures: int
    reached: tuple[int, int]
    is_refuted: bool = False
