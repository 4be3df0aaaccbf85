"""The tables of `goodput.py`, as rows of text."""

import math
from collections.abc import Callable, Iterable, Sequence

from goodput_estimates import Estimate
from goodput_results import Figures
from goodput_workloads import FAULT_TITLES, Fault

Rows = list[list[str]]

METHOD = (
    "Two ranks on CPUs. Forward and backward passes mostly wait, as for a GPU. "
    "The state, copies, collectives and restores are real."
)
PARTS = {
    "system_ms": "system",
    "restore_ms": "of it: restore",
    "build_ms": "build",
    "warm_up_ms": "warm-up",
    "later_ms": "later steps",
    "repeated_ms": "repeated work",
}
COUNTS = {"repeated_steps": "repeated steps", "graphs": "graphs"}


def marks(figures: Figures) -> str:
    return "†" * (not figures.is_complete) + {True: "", False: "*", None: "?"}[figures.is_exact]


def footnote(jobs: Iterable[Figures]) -> str:
    used = "".join(map(marks, jobs))
    notes = {
        "†": "† A job failed; only its earlier faults count.",
        "*": "* The weights are not bit-identical.",
        "?": "? The weights were not compared.",
    }
    return " ".join(note for mark, note in notes.items() if mark in used) or "All jobs end with bit-identical weights."


def estimate_text(estimate: Estimate, scale: float = 1.0, digits: int = 0) -> str:
    return " ± ".join(f"{scale * value:,.{digits}f}" for value in estimate if not math.isnan(value))


def summary(cell: Figures) -> dict[str, str]:
    texts = {
        "goodput, %": estimate_text(cell.goodput, 100, digits=1),
        "plain step, ms": f"{cell.reference_ms:,.1f}",
        "added per step, ms": estimate_text(cell.added_ms, digits=1),
    }
    if cell.faults:
        texts["lost per fault, ms"] = estimate_text(cell.costs["lost_ms"])
        for title, lost_ms in (("a job's first", cell.first_lost_ms), ("the later ones", cell.later_lost_ms)):
            texts[title] = estimate_text(lost_ms) if lost_ms else "-"
        texts["faults"] = str(len(cell.faults))
        texts["that repeat steps"] = str(sum(fault["repeated_steps"] > 0 for fault in cell.faults))
        texts["one every, s"] = f"{cell.measured_s / len(cell.faults):.1f}"
    return texts


def parts(cell: Figures) -> dict[str, str]:
    times = {title: estimate_text(cell.costs[key]) for key, title in PARTS.items()}
    return times | {title: f"{cell.costs[key].mean:.1f}" for key, title in COUNTS.items()}


def rows_of(cells: Sequence[Figures], columns: Callable[[Figures], dict[str, str]]) -> Rows:
    body = [[cell.workload.title, cell.label + marks(cell), *columns(cell).values()] for cell in cells]
    return [["workload", "system", *columns(cells[0])], *body]


def tables(table: Sequence[Figures]) -> dict[str, Rows]:
    """Return the tables that have results, by their titles."""
    found: dict[str, Rows] = {}
    for fault, name in FAULT_TITLES.items():
        cells = [cell for cell in table if cell.fault is fault]
        if cells and fault is Fault.NONE:
            found["Goodput without faults"] = rows_of(cells, summary)
        elif cells:
            found[f"Goodput with {name}s"] = rows_of(cells, summary)
            found[f"Parts of the time lost per {name}, in ms"] = rows_of(cells, parts)
    return found


def markdown(rows: Rows) -> str:
    head, *body = ("| " + " | ".join(row).replace("*", r"\*") + " |" for row in rows)
    return "\n".join([head, "|---" * len(rows[0]) + "|", *body])
