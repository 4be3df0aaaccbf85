"""Diagnoses a hang from the positions that the ranks reported, by building a wait-for graph.

A collective completes only when all ranks of its group have entered it, so each rank inside it waits for the ranks that
are missing. The root cause is a rank that others wait for and that is not waiting itself. If every such rank is
waiting, the ranks have called collectives in different orders. The result does not depend on the order of reports.

A healthy rank may happen to be in a collective when its position is taken. So a collective is considered only if a rank
that is in it, or missing from it, has been declared hung.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from ....protocol.host.grouping import grouped
from ....protocol.optional.parts import OptionalPart
from ....protocol.reports.position import Operation, Position, ranks_of
from . import wording

DEFAULT_GROUP = "default"
"""The `label` of torch's default process group."""


@dataclass(frozen=True, slots=True)
class Explanation:
    """The diagnosis of a hang.

    culprits: the ranks that cause it, in ascending order; may be empty.
    waiting: the ranks that wait for them, directly or indirectly.
    text: the reason, worded to follow the culprits' names; a whole sentence if there are no culprits.
    suspects: if the evidence cannot decide, the ranks that may be the cause; see `silent_ranks.py`.
    """

    culprits: tuple[int, ...]
    waiting: tuple[int, ...]
    text: str
    suspects: tuple[int, ...] = ()


class PendingOperation(msgspec.Struct):
    """One `torch.distributed` operation, and the ranks that are in it."""

    operation: Operation
    inside: dict[int, str] = {}
    """The name of the operation that each rank called."""
    missing: frozenset[int] = frozenset()
    """Ranks that have not entered the operation."""

    def __str__(self) -> str:
        """`all_reduce 1261 of group dp`, `recv`, `new_group dp`."""
        operation = self.operation
        if not operation.number:
            return operation.name
        if not operation.group:
            return f"{operation.name} {operation.label}".rstrip()
        return f"{operation.name} {operation.number} of group {operation.label or operation.group}"

    @property
    def lacks(self) -> str:
        """What the ranks that are missing from this distributed operation have failed to do, for the log."""
        if self.operation.number:
            return f"never entered {self}"
        waiter = wording.ranks(self.inside)
        if "send" in self.operation.name:
            return f"never received from {waiter}"
        return f"never sent to {waiter}"


def explain(positions: Mapping[int, Position], hanging: Collection[int]) -> Explanation | None:
    """Diagnose a hang. Return None if no rank waits for another.

    positions: the known positions, by rank.
    hanging: the ranks that have been declared hung.
    """
    operations = _pending_operations(positions)
    open_ones = [
        pending for pending in operations if any(rank in hanging for rank in (*pending.inside, *pending.missing))
    ]
    waits = grouped((rank, pending) for pending in open_ones if pending.missing for rank in pending.inside)
    if not waits:
        return _diagnose_complete_group(open_ones)
    awaited: dict[int, int] = {}
    for pending in open_ones:
        for rank in pending.missing:
            awaited[rank] = awaited.get(rank, 0) + len(pending.inside)
    # Prefer ranks that are not waiting. In a cycle, the rank that most others wait for has the deviating order.
    causes = {rank: count for rank, count in awaited.items() if rank not in waits} or awaited
    first = min(causes, key=lambda rank: (-causes[rank], rank))
    blocked = (pending for pending in open_ones if first in pending.missing)
    pending = max(blocked, key=lambda pending: (len(pending.inside), str(pending)))
    if first in waits:
        here = min(waits[first], key=str)
        text = f"{pending.lacks}, and waits in {here} for {wording.ranks(here.missing)}"
        return Explanation((first,), _others(waits, (first,)), f"{text}: the order of their collectives differs")
    culprits = tuple(sorted(rank for rank in pending.missing if rank not in waits))
    return Explanation(culprits, _others(waits, culprits), pending.lacks)


def deadlocked_part(positions: Mapping[int, Position], world_size: int) -> OptionalPart | None:
    """Return the optional part whose collective some ranks wait in, if all other ranks wait in different ones.

    A hung GPU looks different: its rank is silent or in no operation, or an operation that all have entered is pending.
    """
    if len(positions) < world_size or any(position.trouble or not position.begun for position in positions.values()):
        return None
    found: set[OptionalPart | None] = set()
    for pending in _pending_operations(positions):
        owners = {_owner_of(pending.operation, positions[rank]) for rank in pending.inside}
        if not pending.missing and len(owners) == 1:
            return None
        found |= owners
    return min(filter(None, found), default=None)


def _owner_of(operation: Operation, position: Position) -> OptionalPart | None:
    """A part waits for its collective, so that is the last one of the default group that the rank has entered."""
    is_last = (operation.group, operation.number) in position.entered
    if is_last and operation.label == DEFAULT_GROUP:
        return position.part
    return None


def _others(ranks: Iterable[int], but: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(sorted(set(ranks).difference(but)))


def _pending_operations(positions: Mapping[int, Position]) -> list[PendingOperation]:
    found: dict[tuple[object, ...], PendingOperation] = {}
    for rank in sorted(positions):
        for operation in positions[rank].begun:
            if operation.number:
                # Earlier versions of torch give one name to the groups that `split_group` makes at once.
                key = (operation.group, operation.ranks, operation.number)
            else:  # a `send` or `recv` has no sequence number, so each rank's call is an operation of its own
                key = (operation.group, operation.name, rank, operation.ranks)
            found.setdefault(key, PendingOperation(operation)).inside[rank] = operation.name
    entered = {rank: dict(position.entered) for rank, position in positions.items()}
    for pending in found.values():
        operation = pending.operation
        there = pending.inside if operation.number else _partners(positions, pending)
        # A rank that has entered the collective and already left it is not missing.
        pending.missing = frozenset(
            rank
            for rank in ranks_of(operation.ranks).difference(there)
            if not operation.number or entered.get(rank, {}).get(operation.group, 0) < operation.number
        )
    return list(found.values())


def _partners(positions: Mapping[int, Position], pending: PendingOperation) -> set[int]:
    """Return the peers that are in the matching half of a `send` or `recv`."""
    found: set[int] = set()
    for rank in ranks_of(pending.operation.ranks):
        theirs = positions[rank].begun if rank in positions else ()
        if any(not begun.number and ranks_of(begun.ranks) & pending.inside.keys() for begun in theirs):
            found.add(rank)
    return found


def _diagnose_complete_group(operations: Iterable[PendingOperation]) -> Explanation | None:
    """Diagnose a hang in a distributed operation that all its ranks have entered. Of several, use the largest."""
    pending = max(operations, key=lambda candidate: (len(candidate.inside), str(candidate)), default=None)
    if pending is None:
        return None
    by_name = grouped((name, rank) for rank, name in pending.inside.items())
    if len(by_name) == 1:
        who = wording.ranks(pending.inside)
        return Explanation((), tuple(pending.inside), f"{who}: all have entered {pending}, but it does not complete")
    # The ranks have called different collectives. The minority is taken to be wrong.
    few = min(by_name, key=lambda name: (len(by_name[name]), name))
    others = {rank: name for rank, name in pending.inside.items() if name != few}
    group = pending.operation.label or pending.operation.group
    number = pending.operation.number
    they = f"{wording.ranks(others)} entered {', '.join(sorted(set(others.values())))}"
    text = f"entered {few} as operation {number} of group {group}, but {they}"
    return Explanation(tuple(by_name[few]), tuple(others), text)
