"""Checkpoints in a job's history: the one that each round resumed from, and those committed during the round."""

from collections.abc import Iterator
from typing import Any

from ...protocol.host.text import counted
from .story import LoggedLine, RoundHistory

MAX_LISTED = 6
"""Maximum number of checkpoints listed for one round, unless `--round` selects that round."""

EVENT = "checkpoint"


def published(chapter: RoundHistory) -> list[LoggedLine]:
    return [note for note in chapter.notes if note.log.event == EVENT]


def resumed_from(chapter: RoundHistory) -> str:
    """Describe the checkpoint that the round resumed from, or return "" if the round started from scratch.

    Example: `step 100 (round 2), local tier, saved by 8 ranks`.
    """
    plan = chapter.round.resumes_from if chapter.round is not None else None
    if plan is None:
        return ""
    resume = plan.resume
    both = " (also on the durable tier)" if resume.local and resume.durable else ""
    return f"{resume.save}, {plan.tier.value} tier{both}, saved by {counted(resume.world_size, 'rank')}"


def lines(chapter: RoundHistory, *, full: bool) -> Iterator[tuple[float, str]]:
    """Yield the time and log text of each committed checkpoint. Unless `full`, a long list is cut in the middle."""
    notes = published(chapter)
    shown = notes if full or len(notes) <= MAX_LISTED else [*notes[: MAX_LISTED // 2], *notes[-MAX_LISTED // 2 :]]
    for number, note in enumerate(shown):
        if len(shown) < len(notes) and number == MAX_LISTED // 2:
            yield 0.0, f"... {len(notes) - len(shown)} more, shown with --round ..."
        yield note.at, note.log.text


def resume_record(chapter: RoundHistory) -> dict[str, Any] | None:
    """Return the checkpoint that the round resumed from as a JSON object, or None if there was none."""
    plan = chapter.round.resumes_from if chapter.round is not None else None
    if plan is None:
        return None
    resume = plan.resume
    return {
        "step": resume.step,
        "epoch": resume.save.epoch,
        "round": resume.save.round,
        "world_size": resume.world_size,
        "local": resume.local,
        "durable": resume.durable,
        "digest": resume.digest.hex(),
    }
