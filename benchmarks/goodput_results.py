"""The results file of `goodput.py`, and the figures that follow from it.

Each run holds the *reference* that it is compared with: the time and the weights of the training without faults and
fault tolerance. Each invocation measures it again, because the machine's speed drifts.
"""

import json
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from goodput_columns import DDP, WORKLOADS, Column

FORMAT = 2

Results = dict[str, Any]
Run = dict[str, Any]


def load(path: Path, wait_s: float) -> Results:
    """Return the results so far. Exit if they are of another training."""
    empty = {"format": FORMAT, "method": {"wait_s": wait_s}, "undisturbed": {}, "runs": []}
    results = json.loads(path.read_text()) if path.exists() else empty
    if (found := results["method"]["wait_s"]) != wait_s:
        sys.exit(f"{path} has results for --wait {found}, not {wait_s}: choose another file with --results")
    if "format" in results:
        return results
    shared, references = {"workload": DDP.name, "seed": results["method"]["seed"]}, results["undisturbed"]
    runs = [run | shared | {"reference": references[str(run["steps"])]} for run in results["runs"]]
    return empty | {"undisturbed": {DDP.name: references}, "runs": runs}


def store(path: Path, results: Results) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(f"{path.name}.new")
    unfinished.write_text(json.dumps(results, indent=1) + "\n")
    unfinished.replace(path)


def column_of(run: Run) -> Column:
    return Column(WORKLOADS[run["workload"]], run["mtbf_s"])


def in_order(rows: Sequence[Run]) -> list[Run]:
    """Sort by column, and then from the best to the worst."""
    return sorted(rows, key=lambda row: (list(WORKLOADS).index(row["workload"]), row["mtbf_s"], -row.get("goodput", 0)))


def evaluate(run: Run) -> Run:
    """Return `run` with its seconds, goodput and bit-equality. A run that was cut off counts with the steps it has."""
    if "problem" in run:
        return run
    end = run["cut_off"] or run["reached"][str(run["steps"])]
    share = (end.get("step", run["steps"]) - 1) / (run["steps"] - 1)
    identical = None if run["cut_off"] else end["digests"] == run["reference"]["digests"]
    goodput = share * run["reference"]["seconds"] / end["seconds"]
    if (own_ms := run.get("median_step_ms")) and (plain_ms := run["reference"].get("median_step_ms")):
        run = run | {"added_ms": round(own_ms - plain_ms, 2)}
    return run | {"seconds": end["seconds"], "goodput": round(goodput, 4), "identical": identical}


def summarize(rows: Sequence[Run]) -> list[Run]:
    """Return the median and the range over the seeds, for each system in each column."""
    groups: dict[object, list[Run]] = {}
    for row in rows:
        if "goodput" in row:
            groups.setdefault((row["system"], column_of(row)), []).append(row)
    return in_order([_summary(runs) for runs in groups.values()])


def _summary(runs: Sequence[Run]) -> Run:
    values = [run["goodput"] for run in runs]
    return {key: runs[0][key] for key in ("system", "label", "workload", "mtbf_s")} | {
        "seeds": sorted(run["seed"] for run in runs),
        "goodput": round(statistics.median(values), 4),
        "range": [min(values), max(values)],
        "cut_off": any(run["cut_off"] for run in runs),
        "identical": all(run["identical"] is not False for run in runs),
    }


def median_text(cell: Run) -> str:
    return f"{cell['goodput']:.1%}{'†' * cell['cut_off']}{'*' * (not cell['identical'])}"


def range_text(cell: Run) -> str:
    return " to ".join(f"{100 * each:.1f}" for each in cell["range"]) if len(cell["seeds"]) > 1 else "one run"


def footnote(cells: Sequence[Run]) -> str:
    notes = ["† A run did not finish."] if any(cell["cut_off"] for cell in cells) else []
    if not all(cell["identical"] for cell in cells):
        notes.append("* A run's final weights are not bit-identical.")
    return " ".join(notes) or "All runs end with bit-identical weights."
