"""Finds the part of a step in which a straggler loses time compared with its peers."""

from collections.abc import Sequence

from ....protocol.reports.step_times import StepTimes
from .comparing import sorted_median

MIN_SHARE = 0.5
"""A part of the step counts as the cause if it explains at least this fraction of the excess time."""
MAX_PEERS = 255
"""Maximum number of peers used to estimate the normal duration of each part."""

BUILTIN_CAUSES = ("waiting for its data loader", "collecting garbage")


def time_breakdown(since: StepTimes, until: StepTimes) -> list[float]:
    """Return the microseconds per step spent on data loading, garbage collection and each section, in that order."""
    steps = until.step - since.step
    before = (*since.sections, *(0,) * (len(until.sections) - len(since.sections)))
    sections = (now - then for now, then in zip(until.sections, before, strict=False))
    return [
        (until.loading - since.loading) / steps,
        (until.collecting - since.collecting) / steps,
        *(spent / steps for spent in sections),
    ]


def find_cause(own: Sequence[float], others: Sequence[Sequence[float]], excess: float, names: Sequence[str]) -> str:
    """Describe the shortest part of the step that explains the slowdown, or return "" if no part does.

    own, others: the `time_breakdown` of the straggler and of its peers.
    excess: the straggler's extra work time per step, in microseconds.
    names: the section names.
    """
    found: list[tuple[float, str]] = []
    for number, (part, name) in enumerate(zip(own, (*BUILTIN_CAUSES, *names), strict=False)):
        of_peers = sorted(peer[number] if number < len(peer) else 0.0 for peer in others)
        baseline = sorted_median(of_peers) if of_peers else 0.0
        if part - baseline >= MIN_SHARE * excess:
            cause = name
            if number >= len(BUILTIN_CAUSES):
                times = f" ({part / baseline:.2g}x)" if baseline > 0 else ""
                cause = f"in section {name}{times}"
            found.append((part, cause))
    return min(found)[1] if found else ""
