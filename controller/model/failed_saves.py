"""Finds the failed checkpoints in a job's history. A tier keeps failing, across restarts, until it stores one."""

from collections.abc import Sequence

from msgspec.structs import replace

from ..history.attempt import AttemptHistory
from ..history.records import LoggedLine
from .types import FailedSaves

_FAILURES = frozenset({"save_failed", "unpublished", "save_passed"})
_SUCCESSES = {"checkpoint": "durable", "superfluous": "durable", "drop_in_saved": "durable", "local_save": "local"}


def failed_saves(attempts: Sequence[AttemptHistory]) -> dict[str, FailedSaves]:
    """Return the failures of each tier that has had any."""
    found: dict[str, FailedSaves] = {}
    for attempt, round in ((each, round) for each in attempts for round in each.periods):
        steps: dict[str, set[int]] = {"durable": set(), "local": set()}
        stored = {"durable": -1, "local": -1}
        for line in round.lines:
            step = line.fields.get("step", -1)
            if line.event in _FAILURES:
                tier = _tier_of(line, attempt)
                is_new = step < 0 or step not in steps[tier]
                is_failing = not 0 <= step < stored[tier]
                found[tier] = _after_failure(found.get(tier), line, is_new=is_new, is_failing=is_failing)
                steps[tier].add(step)
            elif tier := _SUCCESSES.get(line.event):
                stored[tier] = max(stored[tier], step)
                if tier in found and found[tier].is_failing and step >= max(steps[tier], default=-1):
                    found[tier] = replace(found[tier], is_failing=False)
    return found


def _tier_of(line: LoggedLine, attempt: AttemptHistory) -> str:
    is_local_only = line.event == "save_passed" and "save" not in attempt.header.settings
    return line.fields.get("tier", "local" if is_local_only else "durable")


def _after_failure(before: FailedSaves | None, line: LoggedLine, *, is_new: bool, is_failing: bool) -> FailedSaves:
    latest = FailedSaves(1, line.at, line.text, is_failing, is_busy=line.fields.get("busy", False))
    if before is None:
        return latest
    # Writes that are being retried keep the buffers busy, and the skips that follow must not hide their error.
    if before.is_failing and latest.is_busy and not before.is_busy:
        latest = replace(before, at=line.at)
    return replace(latest, count=before.count + is_new, is_failing=is_failing or before.is_failing)
