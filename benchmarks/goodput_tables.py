"""The tables of `goodput.py`, as rows of text, and the projection to a real job."""

import math
import statistics
from collections.abc import Callable, Iterable, Sequence

from goodput_estimates import Estimate, goodput_of
from goodput_results import Figures
from goodput_systems import OURS, SYSTEMS
from goodput_workloads import FAULT_TITLES, MTBF_S, Fault

Rows = list[list[str]]

METHOD = (
    "Two ranks on CPUs. Forward and backward passes mostly wait, as for a GPU. "
    "The state, copies, collectives and restores are real."
)
REAL_STEP_MS = 10_000
REAL_INTERVAL_MS = 30 * 60_000
REAL_MTBFS_S = {"every 3 h": 3 * 3600, "every day": 24 * 3600}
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
        texts |= {"lost per fault, ms": estimate_text(cell.costs["lost_ms"]), "faults": str(len(cell.faults))}
    return texts


def parts(cell: Figures) -> dict[str, str]:
    times = {title: estimate_text(cell.costs[key]) for key, title in PARTS.items()}
    return times | {title: f"{cell.costs[key].mean:.1f}" for key, title in COUNTS.items()}


def fallback_share(cell: Figures) -> float:
    """Return the share of faults that need a checkpoint. Frequent checkpoints hide some, so a minimum is assumed."""
    if cell.workload.is_sharded and cell.fault is not Fault.EXCEPTION:
        return 1.0
    measured = statistics.fmean(fault["repeated_steps"] > 0 for fault in cell.faults)
    return max(measured, SYSTEMS.get(cell.system, SYSTEMS[OURS]).fallback_share)


def projection(cell: Figures) -> dict[str, str]:
    """Project goodput to long steps. Only the repeated work grows; the recovery and the time added to a step do not."""
    share = fallback_share(cell)
    measured_steps = cell.costs["repeated_ms"].mean / (cell.reference_ms + cell.added_ms.mean)
    repeated_ms = {
        "a fault": (share * REAL_INTERVAL_MS + (1 - share) * REAL_STEP_MS) / 2,
        "with local checkpoints,": measured_steps * REAL_STEP_MS,
    }
    texts: dict[str, str] = {}
    for variant, work_ms in repeated_ms.items():
        lost_ms = cell.costs["recovery_ms"].plus(Estimate(work_ms, 0))
        for rate, mtbf_s in REAL_MTBFS_S.items():
            texts[f"{variant} {rate}"] = f"{100 * goodput_of(REAL_STEP_MS, cell.added_ms, lost_ms, mtbf_s).mean:.1f}"
    return texts


def rows_of(cells: Sequence[Figures], columns: Callable[[Figures], dict[str, str]]) -> Rows:
    body = [[cell.workload.title, cell.label + marks(cell), *columns(cell).values()] for cell in cells]
    return [["workload", "system", *columns(cells[0])], *body]


def tables(table: Sequence[Figures]) -> dict[str, Rows]:
    """Return the tables that have results, by their titles."""
    real_job = f"steps of {REAL_STEP_MS / 1e3:g} s and a checkpoint every {REAL_INTERVAL_MS / 60e3:g} minutes"
    found: dict[str, Rows] = {}
    for fault, name in FAULT_TITLES.items():
        cells = [cell for cell in table if cell.fault is fault]
        if cells and fault is Fault.NONE:
            found["Goodput without faults"] = rows_of(cells, summary)
        elif cells:
            found[f"Goodput, computed for one {name} every {MTBF_S:g} s"] = rows_of(cells, summary)
            found[f"Parts of the time lost per {name}, in ms"] = rows_of(cells, parts)
            found[f"Projection, not measured: goodput in % with {name}s, {real_job}"] = rows_of(cells, projection)
    return found


def markdown(rows: Rows) -> str:
    head, *body = ("| " + " | ".join(row).replace("*", r"\*") + " |" for row in rows)
    return "\n".join([head, "|---" * len(rows[0]) + "|", *body])
