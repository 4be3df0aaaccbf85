"""The results file of `goodput.py`, and the figures that follow from it.

`runs` has one record for each job, in the order in which they ran. A job is compared with the last reference before it.
`weights` has the digests of the undisturbed training, by workload and step.
"""

import json
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from goodput_systems import PLAIN
from goodput_workloads import WORKLOADS, Fault, Workload

FORMAT = 3

Results = dict[str, Any]
Run = dict[str, Any]


def load(path: Path) -> Results:
    """Return the results so far. Exit if they come from another method."""
    if not path.exists():
        return {"format": FORMAT, "runs": [], "weights": {}}
    results = json.loads(path.read_text())
    if results.get("format") != FORMAT:
        sys.exit(f"{path} has results of an earlier method: delete it, or choose another file with --results")
    return results


def store(path: Path, results: Results) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(f"{path.name}.new")
    unfinished.write_text(json.dumps(results, indent=1) + "\n")
    unfinished.replace(path)


def is_complete(run: Run) -> bool:
    return "stretches" in run and run["failure"] is None


class Spread(NamedTuple):
    """A figure's median and range over the seeds."""

    median: float
    low: float
    high: float


def spread_of(values: Sequence[float]) -> Spread | None:
    return Spread(statistics.median(values), min(values), max(values)) if values else None


class Figures(NamedTuple):
    """What a job has measured.

    goodput: the steps of a stretch, as a share of those that the reference finishes in the same time.
    added_ms: the time added to the reference's step. Only a job without faults has a value for each seed.
    lost_ms: the mean time lost per fault of a seed.
    median_faults: the faults of the seed with the median `lost_ms`.
    is_exact: whether the weights are bit-identical to those of the undisturbed training, or None if that is unknown.
    """

    system: str
    label: str
    workload: Workload
    fault: Fault
    period_s: float
    reference_ms: float | None
    goodput: Spread | None
    added_ms: Spread | None
    lost_ms: Spread | None
    faults: list[dict[str, Any]]
    median_faults: list[dict[str, Any]]
    is_complete: bool
    is_exact: bool | None


def mean_of(faults: Sequence[dict[str, Any]], key: str) -> float:
    return statistics.mean(fault[key] for fault in faults)


def figures_of(run: Run, reference_ms: float | None, weights: dict[str, list[str]]) -> Figures:
    stretches, fault = run["stretches"], Fault(run["fault"])
    stretch_ms = 1e3 * run["stretch_s"]
    goodput: list[float] = []
    added_ms: list[float] = []
    if reference_ms is not None and fault is Fault.NONE:
        added_ms = [stretch_ms / stretch["steps"] - reference_ms for stretch in stretches if stretch["steps"]]
    elif reference_ms is not None and fault is Fault.DEATH:
        added_ms = [run["step_ms"] - reference_ms]
    if reference_ms is not None and fault in (Fault.NONE, Fault.DEATH):
        goodput = [stretch["steps"] * reference_ms / stretch_ms for stretch in stretches]
    seeds = [stretch["faults"] for stretch in stretches if stretch["faults"]]
    seeds.sort(key=lambda faults: mean_of(faults, "lost_ms"))
    expected = weights.get(str(run["weights"].get("step")))
    return Figures(
        system=run["system"],
        label=run["label"],
        workload=WORKLOADS[run["workload"]],
        fault=fault,
        period_s=run["period_s"],
        reference_ms=reference_ms,
        goodput=spread_of(goodput),
        added_ms=spread_of(added_ms),
        lost_ms=spread_of([mean_of(faults, "lost_ms") for faults in seeds]),
        faults=[cost for faults in seeds for cost in faults],
        median_faults=seeds[len(seeds) // 2] if seeds else [],
        is_complete=is_complete(run) and sum(map(len, seeds)) == run["scheduled"],
        is_exact=None if expected is None else run["weights"]["digests"] == expected,
    )


Table = dict[tuple[str, Workload, Fault], Figures]


def evaluate(results: Results) -> Table:
    """Return the figures of the newest job of each system, workload and kind of fault."""
    references = [run for run in results["runs"] if run["system"] == PLAIN.name and is_complete(run)]
    reference_ms = {run["workload"]: run["step_ms"] for run in reversed(references)}  # for jobs before the first one
    table: Table = {}
    for run in results["runs"]:
        training = WORKLOADS[run["workload"]].reference.name
        if run in references:
            reference_ms[training] = run["step_ms"]
        elif run["system"] != PLAIN.name and "stretches" in run:
            figures = figures_of(run, reference_ms.get(training), results["weights"].get(training, {}))
            table[figures.system, figures.workload, figures.fault] = figures
    return table


def unchecked_steps(results: Results) -> dict[Workload, list[int]]:
    """Return the steps whose undisturbed weights are needed to check the jobs, and not yet known."""
    steps: dict[Workload, set[int]] = {}
    for run in results["runs"]:
        training = WORKLOADS[run["workload"]].reference
        step = run.get("weights", {}).get("step")
        if step and run["system"] != PLAIN.name and str(step) not in results["weights"].get(training.name, {}):
            steps.setdefault(training, set()).add(step)
    return {training: sorted(found) for training, found in steps.items()}
