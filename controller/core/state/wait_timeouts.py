"""Diagnoses a hang in which ranks have timed out in a collective that torch does not know, such as one of DeepEP.

The members of that collective are unknown, and its waiting ranks are missing from torch's collectives like a hung rank.
So the root cause is found by elimination:

1. A rank is cleared if it has timed out, is at the same line as one that has, is in a collective, or is a step ahead.
2. Of the other ranks, those that may be waiting for their GPU or have not answered count only if no others are left.
3. The remaining ranks are the root cause if they are on one node. Otherwise no rank is named.
"""

from collections.abc import Mapping

from ....protocol.reports.position import STOPPED, Position
from . import wording
from .explanation import Explanation
from .round import RoundState


def explain_wait_timeout(round: RoundState, positions: Mapping[int, Position]) -> Explanation:
    """Diagnose a round in which a fault `is_wait_timeout`. positions: the known positions, by rank."""
    reports = round.faults.reports.values()
    timed_out = {report.rank: report.fault for report in reports if report.fault.is_wait_timeout}
    places = {fault.place for fault in timed_out.values() if fault.place}
    step = max(fault.step for fault in timed_out.values())

    def is_cleared(position: Position) -> bool:
        if position.trouble == STOPPED:
            return False
        is_at_same_line = position.place in places or position.framework_place in places
        return is_at_same_line or bool(position.begun) or position.in_collective or position.step > step

    cleared = timed_out.keys() | {rank for rank, position in positions.items() if is_cleared(position)}
    others = sorted(round.assignments.keys() - cleared)
    answered = [rank for rank in others if rank in positions and not positions[rank].may_wait_for_gpu]
    suspects = tuple(answered or others)
    waiting = tuple(sorted(cleared))
    error = wording.without_boilerplate(timed_out[min(timed_out)].message)
    collective = f"the collective in which {wording.ranks(timed_out)} timed out ({error})"
    if len({round.assignments[rank].node for rank in suspects}) == 1:
        return Explanation(suspects, waiting, f"never entered {collective}")
    text = f"it is unknown which rank blocks {collective}"
    if suspects:
        text += f"; {wording.ranks(suspects)} reported no wait"
    return Explanation((), waiting, text, suspects=suspects or waiting)
