"""Recognizes a hang in which some ranks have run out of batches, while the others wait for them in a further step.

Every rank must be waiting for others. A rank that is blocked anywhere else is the better explanation.
"""

from collections.abc import Mapping

from ....protocol.host.grouping import grouped
from ....protocol.reports.position import BatchCount, DataPhase, Position
from . import wording
from .explanation import Explanation

COUNTS_LOGGED = 8
REMEDY = (
    "Give all ranks equally many batches, as DistributedSampler does, or put the batch loop into `with model.join():` "
    "of DDP, or end it on all ranks with an all-reduced flag"
)


def explain_uneven_data(positions: Mapping[int, Position], world_size: int) -> Explanation | None:
    """Return a diagnosis with each rank's count of batches, or None if uneven data is not the cause of the hang."""
    counts = _counts_of(positions)
    if len(counts) < world_size or _joined(counts):
        return None
    if not all(positions[rank].begun or count.phase is DataPhase.LOOP_ENDED for rank, count in counts.items()):
        return None
    reading = [rank for rank, count in counts.items() if count.phase is DataPhase.READING]
    most = max((counts[rank].used for rank in reading), default=0)
    short = [rank for rank, count in counts.items() if count.phase is not DataPhase.READING and count.used < most]
    if not short:
        return None
    problem = f"{wording.ranks(short)} ran out of batches before {wording.ranks(reading)}"
    text = f"{problem}. Batches read in this round: {_format_counts(counts)}. {REMEDY}"
    return Explanation((), tuple(reading), text, suspects=(*short, *reading))


def advise_on_join(positions: Mapping[int, Position]) -> str:
    """Return an addition to the diagnosis if some ranks wait in `Join`. They also do so in a hang of another cause."""
    counts = _counts_of(positions)
    joined = _joined(counts)
    if not joined or len(joined) == len(counts):
        return ""
    return (
        f"; {wording.ranks(joined)} ran out of batches in DDP's join, which answers none of the script's own "
        f"collectives. Batches read in this round: {_format_counts(counts)}. If the batch loop has such collectives, "
        "end it on all ranks with an all-reduced flag"
    )


def _counts_of(positions: Mapping[int, Position]) -> dict[int, BatchCount]:
    return {rank: position.batches for rank, position in sorted(positions.items()) if position.batches is not None}


def _joined(counts: Mapping[int, BatchCount]) -> list[int]:
    return [rank for rank, count in counts.items() if count.phase is DataPhase.JOINED]


def _format_counts(counts: Mapping[int, BatchCount]) -> str:
    """Format `9 on rank 0, 10 (1 skipped) on ranks 1-3`."""
    by_count = grouped(((count.read, count.skipped), rank) for rank, count in counts.items())
    parts: list[str] = []
    for (read, skipped), ranks in sorted(by_count.items())[:COUNTS_LOGGED]:
        note = f" ({skipped} skipped)" if skipped else ""
        parts.append(f"{read}{note} on {wording.ranks(ranks)}")
    if len(by_count) > COUNTS_LOGGED:
        parts.append("at least as many on the others")
    return ", ".join(parts)
