"""The results file of `goodput.py`, and the figures that follow from it.

`runs` has one record for each job, in the order in which they ran. A job is compared with the last reference before it.
A *cell* consists of the jobs of one system, workload and kind of fault, with one job from each pass.
`weights` has the digests of the undisturbed training, by workload and step.
"""

import json
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from goodput_estimates import Estimate, independent_mean, stratified_mean
from goodput_systems import PLAIN
from goodput_workloads import WORKLOADS, Fault, Workload

FORMAT = 5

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


class Figures(NamedTuple):
    """What the jobs of a cell have measured.

    added_ms: the time added to the reference's step, with the checkpoints.
    costs: the means of the entries of `faults`, and `lost_ms`. It is empty without faults.
    first_lost_ms, later_lost_ms: the time lost to a job's first fault, and to each later one, if there is any. The
        peers are told the rate of faults, whereas perdure's automatic intervals learn it from the first.
    goodput: the steps that the jobs have finished, as a share of those that the reference would in the same time.
    measured_s: the sum of the jobs' measured times.
    is_exact: whether the weights are bit-identical to those of the undisturbed training, or None if that is unknown.
    """

    system: str
    label: str
    workload: Workload
    fault: Fault
    reference_ms: float
    added_ms: Estimate
    costs: dict[str, Estimate]
    first_lost_ms: Estimate | None
    later_lost_ms: Estimate | None
    goodput: Estimate
    measured_s: float
    faults: list[dict[str, float]]
    is_complete: bool
    is_exact: bool | None


def mean_costs(jobs: Sequence[Sequence[dict[str, float]]]) -> dict[str, Estimate]:
    """Return the mean costs of the faults of several jobs.

    The faults of one job share the machine's present speed, so each job counts as one measurement. Only the repeated
    work depends on the phase instead.
    """
    if not jobs:
        return {}
    faults = sorted((fault for job in jobs for fault in job), key=lambda fault: fault["phase"])
    costs: dict[str, Estimate] = {}
    for key in faults[0]:
        if key.startswith("repeated"):
            costs[key] = stratified_mean([fault[key] for fault in faults])
        else:
            costs[key] = independent_mean([statistics.fmean(fault[key] for fault in job) for job in jobs])
    return costs | {"lost_ms": costs["recovery_ms"].plus(costs["repeated_ms"])}


def mean_loss(jobs: Sequence[Sequence[dict[str, float]]]) -> Estimate | None:
    """Return the mean time lost to some faults of each job, or None without faults. Each job is one measurement."""
    means = [statistics.fmean(fault["recovery_ms"] + fault["repeated_ms"] for fault in job) for job in jobs if job]
    return independent_mean(means) if means else None


def is_exact(runs: Sequence[Run], weights: dict[str, list[str]]) -> bool | None:
    compared = [run["weights"] for run in runs if str(run["weights"].get("step")) in weights]
    if any(found["digests"] != weights[str(found["step"])] for found in compared):
        return False
    return True if len(compared) == len(runs) else None


def figures_of(cell: Sequence[Run], results: Results) -> Figures | None:
    """Return the figures of a cell, or None if its jobs or their references have failed too early for any."""
    workload = WORKLOADS[cell[0]["workload"]]
    fault = Fault(cell[0]["fault"])
    runs = [run for run in cell if "step_ms" in run and run["reference_ms"]]
    costs = mean_costs([run["faults"] for run in runs if run["faults"]])
    if not runs or (fault is not Fault.NONE and not costs):
        return None
    reference_ms = statistics.fmean(run["reference_ms"] for run in runs)
    added_ms = independent_mean([run["step_ms"] - run["reference_ms"] for run in runs])
    return Figures(
        system=cell[0]["system"],
        label=cell[0]["label"],
        workload=workload,
        fault=fault,
        reference_ms=reference_ms,
        added_ms=added_ms,
        costs=costs,
        first_lost_ms=mean_loss([run["faults"][:1] for run in runs]),
        later_lost_ms=mean_loss([run["faults"][1:] for run in runs]),
        goodput=independent_mean([run["steps"] * run["reference_ms"] / 1e3 / run["measured_s"] for run in runs]),
        measured_s=sum(run["measured_s"] for run in runs),
        faults=[cost for run in runs for cost in run["faults"]],
        is_complete=not any(run["failure"] for run in cell),
        is_exact=is_exact(runs, results["weights"].get(workload.reference.name, {})),
    )


def cells_of(results: Results) -> list[list[Run]]:
    """Return the jobs of each cell's newest measurement, each with its `reference_ms`."""
    reference_ms: dict[str, float] = {}
    cells: dict[tuple[str, str, str], dict[str, Run]] = {}
    for run in results["runs"]:
        training = WORKLOADS[run["workload"]].reference.name
        if run["system"] != PLAIN.name:
            cell = cells.setdefault((run["system"], run["workload"], run["fault"]), {})
            if run["begins_cell"]:
                cell.clear()
            cell[run["name"]] = run | {"reference_ms": reference_ms.get(training)}
        elif not run["failure"]:
            reference_ms[training] = run["step_ms"]
    return [list(cell.values()) for cell in cells.values()]


def evaluate(results: Results) -> list[Figures]:
    """Return the figures of all cells, by kind of fault and workload, and then from the best to the worst goodput."""
    table = filter(None, (figures_of(cell, results) for cell in cells_of(results)))
    workloads = list(WORKLOADS.values())
    return sorted(table, key=lambda cell: (cell.fault, workloads.index(cell.workload), -cell.goodput.mean))


def unchecked_steps(results: Results) -> dict[Workload, list[int]]:
    """Return the steps whose undisturbed weights are needed to check the jobs, and not yet known."""
    steps: dict[Workload, set[int]] = {}
    for run in results["runs"]:
        training = WORKLOADS[run["workload"]].reference
        step = run.get("weights", {}).get("step")
        if step and run["system"] != PLAIN.name and str(step) not in results["weights"].get(training.name, {}):
            steps.setdefault(training, set()).add(step)
    return {training: sorted(found) for training, found in steps.items()}
