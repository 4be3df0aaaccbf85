"""Diagnoses a hang from the positions that the ranks reported, by building a wait-for graph.

A collective completes only when all ranks of its group have entered it, so each rank inside it waits for the ranks that
are missing. The first of these rules that applies gives the diagnosis, whatever the order of the reports:

1. The root cause is a rank that others wait for, and that is not waiting itself. It may have left asynchronous
   operations in the background, or be the only one that is still in a collective which its peers have passed.
2. If ranks wait for each other in a cycle, or have entered different collectives as the same one, they are in a
   deadlock. A cycle of transfers alone proves nothing, because a pipeline posts its receives ahead of time.
3. Otherwise no rank is named. A host runs ahead of its GPU, so a rank whose kernel never ends has entered the same
   operations as its healthy peers.

A healthy rank may happen to be in a collective when its position is taken. So a collective is considered only if a rank
that is in it, or missing from it, has been declared hung, or is one that such a rank waits for.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter

import msgspec

from ....protocol.host.grouping import grouped
from ....protocol.optional.parts import OptionalPart
from ....protocol.reports.position import OWN_PREFIX, UNNAMED_COLLECTIVE, Operation, Position, ranks_of
from . import wording

DEFAULT_GROUP = "default"
"""The `label` of torch's default process group."""

_UNKNOWN = ", so the rank that hangs is unknown"


@dataclass(frozen=True, slots=True)
class Explanation:
    """The diagnosis of a hang.

    culprits: the ranks that cause it, in ascending order; may be empty.
    waiting: the ranks that wait for them, directly or indirectly.
    text: the reason, worded to follow the culprits' names; a whole sentence if there are no culprits.
    suspects: if the evidence cannot decide, the ranks that may be the cause; see `silent_ranks.py`.
    deadlocked: ranks whose order of collectives proves that no longer wait would have helped; usually empty.
    """

    culprits: tuple[int, ...]
    waiting: tuple[int, ...]
    text: str
    suspects: tuple[int, ...] = ()
    deadlocked: tuple[int, ...] = ()


class PendingOperation(msgspec.Struct):
    """One `torch.distributed` operation, and the ranks that are in it."""

    operation: Operation
    inside: dict[int, str] = {}
    """The name of the operation that each rank called."""
    missing: frozenset[int] = frozenset()
    """Ranks that have not entered the operation."""

    @property
    def members(self) -> set[int]:
        """The ranks that take part, whether or not they have entered the operation."""
        return ranks_of(self.operation.ranks).union(self.inside)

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
    operations, stuck = _follow_waits(_pending_operations(positions), hanging)
    incomplete = [pending for pending in operations if pending.missing]
    waits = grouped((rank, pending) for pending in incomplete for rank in pending.inside)
    awaited: dict[int, int] = {}
    for pending in incomplete:
        for rank in pending.missing:
            awaited[rank] = awaited.get(rank, 0) + len(pending.inside)

    def most_awaited(ranks: Iterable[int]) -> tuple[int, PendingOperation]:
        first = min(ranks, key=lambda rank: (-awaited[rank], rank))
        blocked = (pending for pending in incomplete if first in pending.missing)
        return first, max(blocked, key=_size)

    free = {rank for rank in awaited if rank not in waits and not _is_in_wait(positions.get(rank, Position()))}
    causes = free or _only_rank_at_other_work(positions, stuck).intersection(awaited)
    if causes := causes or _overtaken_ranks(operations, awaited.keys() - waits.keys()):
        _, pending = most_awaited(causes)
        culprits = tuple(sorted(pending.missing & causes))
        return Explanation(culprits, _others(waits, culprits), pending.lacks)
    if cycle := _find_cycle(pending for pending in incomplete if not pending.operation.number):
        text = f"{wording.ranks(cycle)}: each has begun a transfer that another has not entered{_UNKNOWN}"
        return Explanation((), tuple(sorted(waits)), text)
    if cycle := _find_cycle(incomplete):
        first, pending = most_awaited(cycle)  # the rank that most others wait for has the deviating order
        here = min(waits[first], key=lambda each: (each.missing.isdisjoint(cycle), str(each)))
        text = f"{pending.lacks}, and waits in {here} for {wording.ranks(here.missing)}"
        text += ": the order of their collectives differs"
        is_proven = not any(_may_go_on(positions[rank]) for rank in cycle)
        deadlocked = tuple(sorted(cycle)) if is_proven else ()
        return Explanation((first,), _others(waits, (first,)), text, deadlocked=deadlocked)
    return _diagnose_complete_groups(operations)


def _follow_waits(
    operations: list[PendingOperation], hanging: Collection[int]
) -> tuple[list[PendingOperation], set[int]]:
    """Return the operations that the hung ranks are part of or depend on, and the ranks that are stuck with them."""
    indices_of = grouped((rank, index) for index, pending in enumerate(operations) for rank in pending.inside)
    stuck = set(hanging)
    found = {index for index, pending in enumerate(operations) if not stuck.isdisjoint(pending.inside)}
    unvisited = list(found)
    while unvisited:
        pending = operations[unvisited.pop()]
        # If all have entered the operation, any of them may have queued it behind another one.
        for rank in (pending.missing or pending.members) - stuck:
            stuck.add(rank)
            further = set(indices_of.get(rank, ())) - found
            found |= further
            unvisited += further
    involved = [each for index, each in enumerate(operations) if index in found or not stuck.isdisjoint(each.missing)]
    return involved, stuck


def _is_in_wait(position: Position) -> bool:
    return bool(position.begun) and position.in_collective


def _may_go_on(position: Position) -> bool:
    """Whether a rank with pending operations may be doing other work, after which it would enter further ones."""
    return position.is_in_background or (position.may_be_working and not position.in_collective)


def _only_rank_at_other_work(positions: Mapping[int, Position], stuck: set[int]) -> set[int]:
    """Return the rank that has left its operations in the background, if all others wait for theirs."""
    found = {rank for rank in stuck if rank in positions and positions[rank].is_in_background}
    # If several ranks look so, the job probably computes on another stream than the default one.
    return found if len(found) == 1 else set()


def _overtaken_ranks(operations: list[PendingOperation], ranks: set[int]) -> set[int]:
    """Return the rank that is only in complete collectives, all of whose other members wait for it in a later one."""
    if len(ranks) != 1:
        return set()
    (rank,) = ranks
    later = [pending for pending in operations if pending.operation.number and rank in pending.missing]
    ahead = {other for pending in later for other in pending.inside}
    own = [pending for pending in operations if rank in pending.inside]
    is_overtaken = all(pending.operation.number and pending.members - {rank} <= ahead for pending in own)
    return ranks if is_overtaken else set()


def _find_cycle(operations: Iterable[PendingOperation]) -> set[int]:
    """Return ranks that wait for each other in a cycle, if any. An operation is a node, so the graph stays small."""
    graph: TopologicalSorter[int | str] = TopologicalSorter()
    for index, pending in enumerate(operations):
        node = f"operation {index}"
        graph.add(node, *sorted(pending.missing))
        for rank in pending.inside:
            graph.add(rank, node)
    try:
        graph.prepare()
    except CycleError as error:
        return {node for node in error.args[1] if isinstance(node, int)}
    return set()


def _size(pending: PendingOperation) -> tuple[int, str]:
    return len(pending.inside), str(pending)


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
    is_send = "send" in pending.operation.name
    found: set[int] = set()
    for rank in ranks_of(pending.operation.ranks):
        theirs = positions[rank].begun if rank in positions else ()
        halves = (begun for begun in theirs if not begun.number and ("send" in begun.name) != is_send)
        if any(ranks_of(begun.ranks) & pending.inside.keys() for begun in halves):
            found.add(rank)
    return found


def _diagnose_complete_groups(operations: list[PendingOperation]) -> Explanation | None:
    """Diagnose a hang in operations that all their ranks have entered."""
    complete = [pending for pending in operations if not pending.missing]
    if not complete:
        return None
    if mixed := [pending for pending in complete if len(set(pending.inside.values())) > 1]:
        return _diagnose_mixed_calls(max(mixed, key=lambda each: (len(_calls_in(each)), _size(each))))
    # The operation may only be queued behind another one, so prefer ranks that wait for no further peers.
    groups = [(frozenset(pending.members), pending.inside) for pending in operations]
    numbers = {members: number for number, (members, _) in enumerate(groups)}
    memberships = {(rank, numbers[members]) for members, inside in groups for rank in inside}
    counts = Counter(rank for rank, _ in memberships)
    pending = max(complete, key=lambda each: (-max(counts[rank] for rank in each.members), _size(each)))
    members = tuple(sorted(pending.members))
    if not pending.operation.number and len(members) == 2:
        text = f"{wording.ranks(members)}: both have entered a transfer, but it does not complete{_UNKNOWN}"
        return Explanation((), members, text)
    text = f"{wording.ranks(pending.inside)}: all have entered {pending}, but it does not complete"
    if len(operations) > 1:
        text += _UNKNOWN
    return Explanation((), tuple(pending.inside), text)


def _calls_in(pending: PendingOperation) -> set[str]:
    """Return the collectives that the ranks are known to have called. Only a waiting rank labels perdure's own."""
    return {name.removeprefix(OWN_PREFIX) for name in pending.inside.values()} - {UNNAMED_COLLECTIVE}


def _diagnose_mixed_calls(pending: PendingOperation) -> Explanation:
    by_name = grouped((name, rank) for rank, name in pending.inside.items())
    # The ranks have called different collectives. The minority is taken to be wrong.
    few = min(by_name, key=lambda name: (len(by_name[name]), name))
    others = {rank: name for rank, name in pending.inside.items() if name != few}
    group = pending.operation.label or pending.operation.group
    number = pending.operation.number
    they = f"{wording.ranks(others)} entered {', '.join(sorted(set(others.values())))}"
    text = f"entered {few} as operation {number} of group {group}, but {they}"
    deadlocked = tuple(pending.inside) if len(_calls_in(pending)) > 1 else ()
    return Explanation(tuple(by_name[few]), tuple(others), text, deadlocked=deadlocked)
