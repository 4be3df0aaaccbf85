"""The table of `bridge_faults.py`, and perdure's distance from its aims. No IO."""

import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

from bridge_faults_accounting import KINDS, Row, has_same_bits
from bridge_faults_systems import NVRX_ROWS, OURS, REFERENCE, SYSTEMS

WITHIN_A_JOB = ("kill", "exception", "hang", "node")
STEP_TITLES = {"before_faults_ms": "step before the faults", "between_faults_ms": "step between them"}
BITS = {True: "equal", False: "DIFFER", None: "not compared"}
LEGEND = "Each kind of fault has the mean seconds until a new step is finished, and the steps that each fault repeated."


def fault_cell(faults: Sequence[dict[str, Any]]) -> str:
    if not faults:
        return "-"
    repeated = ", ".join("FAILED" if fault["failed"] else str(fault["repeated_steps"]) for fault in faults)
    seconds = [fault["seconds"] for fault in faults if not fault["failed"]]
    return f"{statistics.fmean(seconds):.1f} s; {repeated}" if seconds else repeated


def table(results: dict[str, Row]) -> list[list[str]]:
    lines = [["system", *KINDS.values(), *STEP_TITLES.values(), "bits"]]
    for name in sorted(results, key=lambda name: (name == REFERENCE, list(SYSTEMS).index(name))):
        row = results[name]
        faults = [fault_cell([fault for fault in row["faults"] if fault["kind"] == kind]) for kind in KINDS]
        steps = [f"{row[key]:,.0f} ms" if row[key] else "-" for key in STEP_TITLES]
        bits = "-" if name == REFERENCE else BITS[has_same_bits(row, results.get(REFERENCE))]
        lines.append([SYSTEMS[name].title, *faults, *steps, bits])
    return lines


class Aim(NamedTuple):
    """A figure of perdure, and the better of the NVRx rows' figures. The aim is a ratio of at most `limit`."""

    title: str
    ours: float
    theirs: float
    peer: str
    limit: float = 1.0

    @property
    def is_met(self) -> bool:
        return self.ours <= self.limit * self.theirs

    def __str__(self) -> str:
        ratio = f"{self.ours / self.theirs:.2f}" if self.theirs else "undefined"
        figures = f"{self.ours:,.1f} against {self.theirs:,.1f} of {SYSTEMS[self.peer].title}"
        return f"{self.title}: {figures}; ratio {ratio}, aim {self.limit:.2f}: {'met' if self.is_met else 'MISSED'}"


def recovered(row: Row) -> dict[tuple[str, int], dict[str, Any]]:
    return {(fault["kind"], fault["step"]): fault for fault in row["faults"] if not fault["failed"]}


def seconds_without_timeout(fault: dict[str, Any], row: Row) -> float:
    return fault["seconds"] - (row["hang_timeout_s"] if fault["kind"] == "hang" else 0)


def aims(results: dict[str, Row]) -> list[Aim]:
    """Compare perdure with the better NVRx row for each figure, on the faults from which all of them have recovered."""
    peers = [name for name in NVRX_ROWS if name in results and recovered(results[name])]
    if OURS not in results or not peers:
        return []
    faults = {name: recovered(results[name]) for name in (OURS, *peers)}
    shared = set.intersection(*map(set, faults.values()))

    def aim(title: str, figures: dict[str, float], limit: float = 1.0) -> Aim:
        better = min(peers, key=figures.__getitem__)
        return Aim(title, figures[OURS], figures[better], better, limit)

    found = []
    if keys := [key for key in shared if key[0] in WITHIN_A_JOB]:
        seconds = {
            name: statistics.fmean(seconds_without_timeout(faults[name][key], results[name]) for key in keys)
            for name in faults
        }
        found.append(aim(f"seconds per fault within a job, of {len(keys)}, without the hang's timeout", seconds, 1 / 3))
    for kind, title in KINDS.items():
        if keys := [key for key in shared if key[0] == kind]:
            steps = {name: statistics.fmean(faults[name][key]["repeated_steps"] for key in keys) for name in faults}
            found.append(aim(f"repeated steps per {title}", steps))
    for key, title in STEP_TITLES.items():
        milliseconds = {name: results[name][key] for name in faults}
        if all(milliseconds.values()):
            found.append(aim(f"{title}, in ms", milliseconds))
    return found
