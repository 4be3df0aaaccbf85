"""Diagnoses a hang in which some ranks hold the GIL and may be waiting for their GPUs.

Such a *silent* rank cannot report its collectives. It may hang, or it may be healthy and wait behind a collective in a
call such as `torch.arange(n)`. Its absence from a collective proves nothing, so it is named only by elimination:

1. A rank is the root cause if it is known to block others: it is stopped, or it reports that it is missing from their
   collective, or it reports no wait and has not passed the silent ranks' step.
2. A rank is cleared if it reports a wait, or has passed that step and is not hung.
3. If no rank is known to block others and one silent rank is the only suspect left, that rank is the root cause.
   With several suspects the root cause is unknown, and no rank is named.
"""

from collections.abc import Collection, Mapping

from ....protocol.host.grouping import grouped
from ....protocol.reports.position import STOPPED, Position
from . import wording
from .explanation import Explanation, explain

RETURNED = "has finished its training code"
"""The `trouble` of a rank that has returned."""
PLACES_LOGGED = 4
"""How many different places of suspects are logged, the rarest first."""


def diagnose(positions: Mapping[int, Position], hanging: Collection[int], ranks: Collection[int]) -> Explanation | None:
    """Diagnose a hang like `explain`, but allow for silent ranks.

    positions: the known positions, by rank.
    hanging: the ranks that have been declared hung.
    ranks: all ranks that may be involved, including those without a position.
    """
    silent = {rank for rank, position in positions.items() if position.may_wait_for_gpu}
    if not silent:
        return explain(positions, hanging)
    reported = {rank: position for rank, position in positions.items() if rank not in silent}
    waiting = {rank for rank, position in reported.items() if _waits(position)}
    found = explain(positions, silent.union(hanging))
    if found is not None and (proven := tuple(rank for rank in found.culprits if rank in reported)):
        others = tuple(sorted(silent.union(found.waiting).difference(proven)))
        return Explanation(proven, others, found.text, deadlocked=found.deadlocked)
    step = max(positions[rank].step for rank in silent)
    idle = {rank: position for rank, position in reported.items() if rank not in waiting}
    if blocking := tuple(sorted(rank for rank, position in idle.items() if _blocks(position, step))):
        verb = "hangs" if len(blocking) == 1 else "hang"
        return Explanation(blocking, tuple(sorted(silent | waiting)), f"{verb} without waiting for another rank")
    ahead = {rank for rank, position in idle.items() if position.step > step and rank not in hanging}
    suspects = set(ranks) - waiting - ahead
    if len(suspects) == 1:
        return found
    return _undecided(positions, silent, suspects, waiting)


def _waits(position: Position) -> bool:
    return position.trouble != STOPPED and (bool(position.begun) or position.in_collective)


def _blocks(position: Position, step: int) -> bool:
    """Whether a rank that waits for no other rank blocks silent ranks whose last step is `step`."""
    if position.trouble == RETURNED:
        return position.step < step  # after the same step, a silent rank may hang in work of its own, such as an export
    return position.trouble == STOPPED or position.step <= step


def _undecided(
    positions: Mapping[int, Position], silent: set[int], suspects: set[int], waiting: set[int]
) -> Explanation:
    by_place = grouped((wording.stands(positions.get(rank, Position())), rank) for rank in sorted(suspects))
    places = sorted(by_place.items(), key=lambda item: len(item[1]))
    parts = [
        f"the rank that hangs is unknown, because the GIL is held in {wording.ranks(silent)}, "
        "and a wait for the GPU can look the same as a hang there"
    ]
    for place, there in places[:PLACES_LOGGED]:
        who = wording.ranks(there) if len(there) == 1 else f"each of {wording.ranks(there)}"
        parts.append(f"{who} {place}")
    ordered = tuple(rank for _, there in places for rank in there)
    return Explanation((), tuple(sorted(waiting)), "; ".join(parts), suspects=ordered)
