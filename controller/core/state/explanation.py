"""Why ranks hang: who waits for whom, and who waits for nobody. From what each rank told of its position.

An operation of a group ends when all its ranks have entered it. So each rank that is in one waits for those that are
not; whoever is waited for, and waits for nobody, is the cause. If all wait, they have entered operations in different
orders. Nothing depends on the order in which ranks told.

Ranks that work may be in an operation at the moment when they are asked. A wait counts only if somebody in it, or the
one that it is for, was found to hang.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from ....protocol.reports.position import Operation, Position, ranks_of
from . import wording


@dataclass(frozen=True, slots=True)
class Explanation:
    """culprits: those to blame, in ascending order; empty if nobody is.
    waiting: those that wait for them, directly or in turn.
    text: the reason, to follow the names of the culprits; the whole sentence if there are none.
    """

    culprits: tuple[int, ...]
    waiting: tuple[int, ...]
    text: str


@dataclass(slots=True)
class Meeting:
    """One operation, and the ranks that are in it."""

    operation: Operation
    inside: dict[int, str] = field(default_factory=dict[int, str])
    """By rank, which operation it takes it for."""
    missing: frozenset[int] = frozenset()
    """Those that have not come."""

    def __str__(self) -> str:
        """`all_reduce 1261 of group dp`, `recv`, `new_group dp`."""
        each = self.operation
        if not each.number:
            return each.name
        if not each.group:
            return f"{each.name} {each.label}".rstrip()
        return f"{each.name} {each.number} of group {each.label or each.group}"

    @property
    def lacks(self) -> str:
        """What whoever is missing has not done."""
        if self.operation.number:
            return f"never entered {self}"
        waiter = wording.ranks(self.inside)
        return f"never {'received from' if 'send' in self.operation.name else 'sent to'} {waiter}"


def explain(positions: Mapping[int, Position], hanging: Collection[int]) -> Explanation | None:
    """Who holds up whom; None if no rank waits for another.

    positions: by rank, as far as they are known
    hanging: ranks that were found to hang
    """
    meetings = _meetings(positions)
    open_ones = [each for each in meetings if any(rank in hanging for rank in (*each.inside, *each.missing))]
    waits: dict[int, list[Meeting]] = {}
    for each in open_ones:
        for rank in each.inside if each.missing else ():
            waits.setdefault(rank, []).append(each)
    if not waits:
        return _all_are_there(open_ones)
    awaited: dict[int, int] = {}
    for each in open_ones:
        for rank in each.missing:
            awaited[rank] = awaited.get(rank, 0) + len(each.inside)
    # Whoever waits for nobody; if there is none, whoever most wait for: it is the one with another order.
    causes = {rank: count for rank, count in awaited.items() if rank not in waits} or awaited
    first = min(causes, key=lambda rank: (-causes[rank], rank))
    meeting = max((each for each in open_ones if first in each.missing), key=lambda each: (len(each.inside), str(each)))
    if first in waits:
        here = min(waits[first], key=str)
        text = f"{meeting.lacks}, and waits in {here} for {wording.ranks(here.missing)}"
        return Explanation((first,), _others(waits, (first,)), f"{text}: the order of their collectives differs")
    culprits = tuple(sorted(rank for rank in meeting.missing if rank not in waits))
    return Explanation(culprits, _others(waits, culprits), meeting.lacks)


def _others(ranks: Iterable[int], but: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(sorted(set(ranks).difference(but)))


def _meetings(positions: Mapping[int, Position]) -> list[Meeting]:
    found: dict[tuple[object, ...], Meeting] = {}
    for rank in sorted(positions):
        for each in positions[rank].begun:
            # Earlier versions of torch give one name to the groups that `split_group` makes at once.
            key = (each.group, each.ranks, each.number) if each.number else (each.group, each.name, rank, each.ranks)
            found.setdefault(key, Meeting(each)).inside[rank] = each.name
    entered = {rank: dict(position.entered) for rank, position in positions.items()}
    for meeting in found.values():
        operation = meeting.operation
        there = meeting.inside if operation.number else _partners(positions, meeting)
        meeting.missing = frozenset(
            rank
            for rank in ranks_of(operation.ranks).difference(there)
            if not operation.number or entered.get(rank, {}).get(operation.group, 0) < operation.number
        )
    return list(found.values())


def _partners(positions: Mapping[int, Position], meeting: Meeting) -> set[int]:
    """Those that are in the other half of a `send` or `recv`."""
    found: set[int] = set()
    for rank in ranks_of(meeting.operation.ranks):
        theirs = positions[rank].begun if rank in positions else ()
        if any(not each.number and ranks_of(each.ranks) & meeting.inside.keys() for each in theirs):
            found.add(rank)
    return found


def _all_are_there(meetings: Iterable[Meeting]) -> Explanation | None:
    """An operation that all its ranks have entered, and that does not end: of most ranks, if there are several."""
    meeting = max(meetings, key=lambda each: (len(each.inside), str(each)), default=None)
    if meeting is None:
        return None
    by_name: dict[str, list[int]] = {}
    for rank, name in meeting.inside.items():
        by_name.setdefault(name, []).append(rank)
    if len(by_name) == 1:
        who = wording.ranks(meeting.inside)
        return Explanation((), tuple(meeting.inside), f"{who}: all have entered {meeting}, but it does not complete")
    few = min(by_name, key=lambda name: (len(by_name[name]), name))
    others = {rank: name for rank, name in meeting.inside.items() if name != few}
    group, number = meeting.operation.label or meeting.operation.group, meeting.operation.number
    they = f"{wording.ranks(others)} entered {', '.join(sorted(set(others.values())))}"
    text = f"entered {few} as operation {number} of group {group}, but {they}"
    return Explanation(tuple(by_name[few]), tuple(others), text)
