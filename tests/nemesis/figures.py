"""Counts what the runs have exercised. Pure."""

from collections import Counter
from collections.abc import Iterator

from .history import History, Point, Resumed, Topic


def standby_resumes(history: History) -> Iterator[tuple[Resumed, bool]]:
    """Yield each resume from a standby checkpoint, and whether it has repeated a loss.

    Nothing can be compared if the failed round had not reached the next loss, or the new one finishes no step.
    """
    rounds = history.rounds()
    for resume in history.resumes:
        written = [line for line in history.standbys if line.step == resume.step and line.at < resume.at]
        if not written:
            continue
        written_at = max(line.at for line in written)
        failed = [round for round in rounds if round.entered < written_at][-1]
        resumed = [round for round in rounds if round.entered < resume.at][-1]
        yield resume, min(failed.highest_step(Point.UPDATE), resumed.highest_step(Point.FINISH)) > resume.step


def describe(histories: list[History]) -> str:
    resumes = [resume for history in histories for resume in history.resumes]
    of_standbys = [pair for history in histories for pair in standby_resumes(history)]
    losses = Counter(loss.reason for history in histories for loss in history.lost_work)
    lines = [
        f"resumes: {_verified(resumes)}",
        f"resumes from a standby checkpoint: {_verified([resume for resume, _ in of_standbys])}",
        f"of those that repeat a loss: {_verified([resume for resume, repeats in of_standbys if repeats])}",
        f"ends before new nodes: {sum(len(history.ends) for history in histories)}",
        f"preventive moves: {sum(len(history.moves) for history in histories)}",
        f"final copies: {sum(len(history.final_copies) for history in histories)}",
        f"losses beyond the stated risk: {', '.join(f'{count} {reason}' for reason, count in losses.items()) or 0}",
    ]
    if stated_risks := sum(len(history.stated_risks) for history in histories):
        lines.append(f"episodes with a stated risk: {stated_risks}")
    if blames := [blame for history in histories for blame in history.blames]:
        lines.append(f"blames: {sum(blame.names_culprit for blame in blames)} of {len(blames)} name a culprit")
        lines.append(f"swapped stragglers: {sum(blame.topic is Topic.STRAGGLER for blame in blames)}")
    return "; ".join(lines)


def _verified(resumes: list[Resumed]) -> str:
    return f"{sum(resume.result == 'verified' for resume in resumes)} of {len(resumes)} verified"
