"""The words for a job's restarts, which `perdure inspect`, the report and the self-test share."""

from collections.abc import Sequence
from statistics import fmean

from ...protocol.host.grouping import grouped
from ...protocol.reports.restart_times import RestartPart
from ..core.state import wording
from ..model.types import Restart, RestartOutcome

LABELS = {
    RestartPart.STOP: "stop",
    RestartPart.PROCESSES: "new processes",
    RestartPart.GROUPS: "process groups",
    RestartPart.SETUP: "set-up",
    RestartPart.RESTORE: "restore",
    RestartPart.FIRST_STEP: "first step",
}


def table_of(restarts: Sequence[Restart]) -> tuple[list[str], list[list[str]]]:
    """Return the headers and a row for each restart, with its seconds and its slowest rank."""
    has_unknown = any(None in restart.parts_s.values() for restart in restarts)
    headers = ["total", *LABELS.values()]
    if has_unknown:
        headers.append("unknown")
    rows: list[list[str]] = []
    for restart in restarts:
        seconds = [restart.total_s, *restart.parts_s.values()]
        if has_unknown:
            seconds.append(restart.unknown_s)
        rows.append([*map(_cell, seconds), describe_slowest(restart)])
    return [*headers, "slowest rank"], rows


def _cell(seconds: float | None) -> str:
    return "?" if seconds is None else f"{seconds:.2f}"


def name_of(restart: Restart, attempt: int) -> str:
    """Name a restart after the round that it began, such as `3 (planned)`, or `1/3` in another than `attempt`."""
    name = str(restart.round)
    if restart.attempt != attempt:
        name = f"{restart.attempt}/{name}"
    return f"{name} (planned)" if restart.is_planned else name


def describe_slowest(restart: Restart) -> str:
    """Format `rank 3 on n1: +2.10 s (restore)`."""
    slowest = restart.slowest
    if slowest is None:
        return "?" if restart.note else "no rank stands out"
    text = f"rank {slowest.rank} on {slowest.node}: +{slowest.late_s:.2f} s"
    return text if slowest.part is None else f"{text} ({LABELS[slowest.part]})"


def describe_parts(restart: Restart) -> str:
    """Format `3.00 s: stop 0.50, new processes 0.25, unknown 2.25`."""
    parts = [f"{LABELS[part]} {seconds:.2f}" for part, seconds in restart.parts_s.items() if seconds is not None]
    if len(parts) < len(LABELS):
        parts.append(f"unknown {restart.unknown_s:.2f}")
    return f"{restart.total_s:.2f} s: {', '.join(parts)}"


def describe_mean(restarts: Sequence[Restart]) -> str:
    """Describe the mean of the restarts that led from a fault to a step. Return an empty string if there is none."""
    trained = [restart for restart in restarts if restart.outcome is RestartOutcome.TRAINED]
    totals = [restart.total_s for restart in trained if not restart.is_planned]
    if not totals:
        return ""
    return f"{fmean(totals):.2f} s from the detection of a fault to the end of the next step"


def remarks_on(restarts: Sequence[Restart], attempt: int) -> list[tuple[str, str]]:
    """Return a label and a text for each distinct note. Advice is only for `attempt`, whose settings still apply."""
    notes = grouped((restart.note, name_of(restart, attempt)) for restart in restarts if restart.note)
    remarks = [("note", f"round {wording.listing(names)}: {note}") for note, names in notes.items()]
    advice = dict.fromkeys(text for restart in restarts if restart.attempt == attempt for text in restart.advice)
    return remarks + [("advice", text) for text in advice]
