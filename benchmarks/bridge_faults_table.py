"""The table of `bridge_faults.py`, and perdure's distance from its aims. No IO."""

import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

from bridge_faults_accounting import DEAD_PORT, KINDS, Row, has_same_bits
from bridge_faults_systems import AUTOMATIC, EQUAL_INTERVAL, IN_PROCESS, NVRX_ROWS, REFERENCE, SYSTEMS

FAULT_AIMS = (
    *((AUTOMATIC, kind, "seconds", 1 / 3) for kind in ("kill", "node")),
    *((IN_PROCESS, kind, "seconds", 1.0) for kind in ("exception", "hang")),
    *((EQUAL_INTERVAL, kind, "repeated_steps", 1.0) for kind in KINDS),
)
"""A row of perdure, a kind of fault, a figure, and the highest ratio to the better NVRx row that is aimed at."""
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
    has_dead_port = any(fault["kind"] == DEAD_PORT for row in results.values() for fault in row["faults"])
    kinds = {DEAD_PORT: "dead port"} if has_dead_port else KINDS
    lines = [["system", *kinds.values(), *STEP_TITLES.values(), "bits"]]
    for name in sorted(results, key=lambda name: (name == REFERENCE, list(SYSTEMS).index(name))):
        row = results[name]
        faults = [fault_cell([fault for fault in row["faults"] if fault["kind"] == kind]) for kind in kinds]
        steps = [f"{row[key]:,.0f} ms" if row[key] else "-" for key in STEP_TITLES]
        bits = "-" if name == REFERENCE else BITS[has_same_bits(row, results.get(REFERENCE))]
        lines.append([SYSTEMS[name].title, *faults, *steps, bits])
    return lines


class Aim(NamedTuple):
    """A figure of perdure, and the better of the NVRx rows' figures. The aim is a ratio of at most `limit`."""

    system: str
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
        verdict = "met" if self.is_met else "MISSED"
        return f"{SYSTEMS[self.system].title}: {self.title}: {figures}; ratio {ratio}, aim {self.limit:.2f}: {verdict}"


def means_of(results: dict[str, Row], names: Sequence[str], kind: str, figure: str) -> dict[str, float]:
    """Return a figure's mean for each system that has it, over the faults from which all of those have recovered."""
    by_step: dict[str, dict[int, float]] = {}
    for name in results.keys() & names:
        recovered = [fault for fault in results[name]["faults"] if fault["kind"] == kind and not fault["failed"]]
        if recovered:
            by_step[name] = {fault["step"]: fault[figure] for fault in recovered}
    shared = set.intersection(*map(set, by_step.values())) if by_step else set()
    if not shared:
        return {}
    return {name: statistics.fmean(values[step] for step in shared) for name, values in by_step.items()}


def aim_of(system: str, title: str, figures: dict[str, float], limit: float = 1.0) -> Aim | None:
    peers = [name for name in NVRX_ROWS if name in figures]
    if system not in figures or not peers:
        return None
    better = min(peers, key=figures.__getitem__)
    return Aim(system, title, figures[system], figures[better], better, limit)


def aims(results: dict[str, Row]) -> list[Aim]:
    """Compare perdure's rows with the better NVRx row for each figure. Aims without measurements are left out."""
    found = []
    for system, kind, figure, limit in FAULT_AIMS:
        means = means_of(results, (system, *NVRX_ROWS), kind, figure)
        found.append(aim_of(system, f"{figure.replace('_', ' ')} per {KINDS[kind]}", means, limit))
    for key, title in STEP_TITLES.items():
        milliseconds = {name: row[key] for name, row in results.items() if row[key]}
        found.append(aim_of(EQUAL_INTERVAL, f"{title}, in ms", milliseconds))
    return [aim for aim in found if aim is not None]
