"""Compare how much of its undisturbed speed one training keeps under SIGKILLs, for perdure and five other systems.

Every system runs the same training (`peers/goodput_training.py`) under the same schedule of faults. Goodput is the time
of the run without faults and without fault tolerance, divided by the system's time. Each result is added to a JSON file
at once, so several invocations can fill one table. The runs' logs go to a directory beside it.
"""

import argparse
import json
import statistics
import sys
from pathlib import Path
from typing import Any

import goodput_chart
import goodput_run
import peer_packages
from goodput_systems import PLAIN, STEP_S, SYSTEMS, system_named
from harness import BenchmarkFailed, argument_parser, isolate_network, machine, parse_options, print_table, progress

ROOT = Path(__file__).resolve().parents[1]
STEPS = {0: 300, 10: 200, 30: 300, 120: 600}
"""The length of the training for each mean time between faults, as a whole number of such times. 0 means no faults."""
WAIT_S = 0.16
"""The fixed wait in the forward pass, which makes a step take about `STEP_S`."""

Results = dict[str, Any]


def steps_for(mtbf_s: float, options: argparse.Namespace) -> int:
    return options.steps or STEPS.get(mtbf_s) or round(4 * mtbf_s / STEP_S)


def load(path: Path, options: argparse.Namespace) -> Results:
    """Return the results so far. Exit if they are of another training or schedule."""
    method = {"seed": options.seed, "wait_s": options.wait}
    results = json.loads(path.read_text()) if path.exists() else {"method": method, "undisturbed": {}, "runs": []}
    if results["method"] != method:
        sys.exit(f"{path} has results for {results['method']}, not for {method}: choose another file with --results")
    return results


def store(path: Path, results: Results) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(results, indent=1) + "\n")


def cells(options: argparse.Namespace) -> list[tuple[str, float]]:
    """Return the system and the mean time between faults of each run. By default, only perdure runs without faults."""
    found = [(name, mtbf_s) for mtbf_s in options.mtbf or STEPS for name in options.systems]
    return [(name, mtbf_s) for name, mtbf_s in found if mtbf_s or options.mtbf or name == "perdure"]


def measure_undisturbed(options: argparse.Namespace, results: Results) -> None:
    """Run the training without fault tolerance, unless the results have its time and weights for all lengths."""
    lengths = {steps_for(mtbf_s, options) for _, mtbf_s in cells(options)}
    if missing := sorted(steps for steps in lengths if str(steps) not in results["undisturbed"]):
        record = goodput_run.run(PLAIN, missing, options.wait, 0, options.seed, 0)
        if record["cut_off"]:
            raise BenchmarkFailed(f"the run without faults did not finish\n{record['output']}")
        results["undisturbed"] |= record["reached"]
        store(options.results, results)
        progress(f"{PLAIN.label}: {record['step_ms']} ms per step")


def measure(name: str, mtbf_s: float, options: argparse.Namespace) -> dict[str, Any]:
    system, steps = system_named(name), steps_for(mtbf_s, options)
    record = {"system": name, "label": system.label, "mtbf_s": mtbf_s, "steps": steps, "machine": machine()}
    if system.package is not None and not system.package.directory.exists():
        return record | {"problem": "skipped: not installed, use --install"}
    interval = options.interval or system.interval(mtbf_s)
    if system.save_cost_s is not None:
        record["interval"] = interval
    logs = options.results.with_suffix(".logs") / f"{name}-{mtbf_s:g}"
    try:
        return record | goodput_run.run(system, [steps], options.wait, mtbf_s, options.seed, interval, logs)
    except BenchmarkFailed as failure:
        return record | {"problem": "failed to start", "output": str(failure)}


def evaluate(run: dict[str, Any], undisturbed: dict[str, Any]) -> dict[str, Any]:
    """Return `run` with its seconds, goodput and bit-equality. A run that was cut off counts with the steps it has."""
    if "problem" in run:
        return run
    reference = undisturbed[str(run["steps"])]
    end = run["cut_off"] or run["reached"][str(run["steps"])]
    share = (end.get("step", run["steps"]) - 1) / (run["steps"] - 1)
    identical = None if run["cut_off"] else end["digests"] == reference["digests"]
    goodput = share * reference["seconds"] / end["seconds"]
    return run | {"seconds": end["seconds"], "goodput": round(goodput, 4), "identical": identical}


def cells_of(row: dict[str, Any]) -> list[str]:
    case = [f"{row['mtbf_s']:g} s" if row["mtbf_s"] else "no faults", row["label"], str(row["steps"])]
    if "problem" in row:
        return [*case, row["problem"], *[""] * 7]
    cut_off = f", cut off at step {row['cut_off']['step']}" if row["cut_off"] else ""
    return [
        *case,
        f"{row['seconds']:.1f} s{cut_off}",
        f"{row['goodput']:.1%}",
        str(len(row["faults_at_s"])),
        str(row["recomputed"]),
        {True: "identical", False: "DIFFERENT", None: ""}[row["identical"]],
        str(row.get("interval", "")),
        f"{row['step_ms']} ms",
        f"{row['shared_memory_copies']} copies" if row["system"].startswith("perdure") else "",
    ]


def print_timelines(rows: list[dict[str, Any]]) -> None:
    """Print the median of each part of each system's recoveries."""
    for label in dict.fromkeys(row["label"] for row in rows):
        found = [parts for row in rows if row["label"] == label for parts in row.get("recoveries", ())]
        if found:
            total_ms = statistics.median(sum(parts.values()) for parts in found)
            print(f"\n{label}: {total_ms:.0f} ms from a fault to the next finished step (median of {len(found)})")
        for name in dict.fromkeys(name for parts in found for name in parts):
            values = [parts.get(name, 0.0) for parts in found]
            if max(values):
                print(f"  {name:<14}{statistics.median(values):7.1f} ms  ({min(values):.1f} to {max(values):.1f})")


def parse() -> argparse.Namespace:
    parser = argument_parser("Compare the goodput of perdure and other systems under one schedule of SIGKILLs.")
    names = f"{', '.join(SYSTEMS)}; perdure:N and perdure:auto use that save_interval and no round.update"
    parser.add_argument("--systems", nargs="*", default=list(SYSTEMS), help=f"{names}; none: only show the results")
    parser.add_argument("--mtbf", type=float, nargs="+", help="mean seconds between faults (default: 0 10 30 120)")
    parser.add_argument("--steps", type=int, help="length of the training (default: depends on --mtbf)")
    parser.add_argument("--wait", type=float, default=WAIT_S, help="seconds of simulated GPU time in each step")
    parser.add_argument("--interval", type=int, help="steps between checkpoints (default: Young and Daly's)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the schedule of faults")
    parser.add_argument("--results", type=Path, default=ROOT / "build/goodput.json", help="file to add the results to")
    parser.add_argument("--install", action="store_true", help="first install the missing peers into build/peers")
    parser.add_argument("--timeline", action="store_true", help="show the parts of each system's recoveries")
    parser.add_argument(
        "--chart", type=Path, nargs="?", const=ROOT / "docs/goodput.svg", help="run nothing, and draw the results"
    )
    quick = {"systems": ["perdure", "torchrun"], "mtbf": [10.0], "steps": 50}
    options = parse_options(parser, **quick, results=ROOT / "build/goodput-quick.json")
    try:
        for name in options.systems:
            system_named(name)
    except ValueError as error:
        parser.error(str(error))
    if options.chart and not options.results.exists():
        parser.error(f"{options.results} does not exist: run the benchmark without --chart first")
    return options


def main() -> int:
    options = parse()
    if options.install:
        peer_packages.install_all()
    results = load(options.results, options)
    if options.systems and not options.chart:
        isolate_network()
        measure_undisturbed(options, results)
        for name, mtbf_s in cells(options):
            run = measure(name, mtbf_s, options)
            results["runs"] = [old for old in results["runs"] if (old["system"], old["mtbf_s"]) != (name, mtbf_s)]
            results["runs"].append(run)
            store(options.results, results)
            progress("  ".join(cells_of(evaluate(run, results["undisturbed"]))).rstrip())
    rows = [evaluate(run, results["undisturbed"]) for run in results["runs"]]
    rows.sort(key=lambda row: (row["mtbf_s"], -row.get("goodput", 0.0)))
    if options.chart:
        options.chart.write_text(goodput_chart.draw(rows))
    if options.json:
        print(json.dumps({"benchmark": "goodput", "machine": machine(), "rows": rows}))
    else:
        head = ["fault every", "system", "steps", "from the first step", "goodput", "faults", "recomputed", "weights"]
        print_table([[*head, "interval", "step", "shared memory"], *map(cells_of, rows)])
        if options.timeline:
            print_timelines(rows)
    return 1 if any(row.get("problem", "").startswith("failed") for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
