"""Compare how much of its undisturbed speed one training keeps under SIGKILLs, for perdure and five other systems.

Every system runs the same training (`peers/goodput_training.py`) under the same schedule of faults. Goodput is the time
of the run without faults and without fault tolerance, divided by the system's time. Each result is added to a JSON file
at once, so several invocations can fill one table. The runs' logs go to a directory beside it.
"""

import argparse
import json
import shutil
import statistics
import sys
from pathlib import Path
from typing import Any, NamedTuple

import goodput_chart
import goodput_run
import peer_packages
from goodput_columns import COLUMNS, DDP, WORKLOADS, Column
from goodput_results import (
    Results,
    Run,
    column_of,
    evaluate,
    footnote,
    in_order,
    load,
    median_text,
    range_text,
    store,
    summarize,
)
from goodput_systems import PLAIN, SYSTEMS, Setup, system_named
from harness import BenchmarkFailed, argument_parser, isolate_network, machine, parse_options, print_table, progress

ROOT = Path(__file__).resolve().parents[1]
WAIT_S = 0.16
"""The fixed wait in the forward pass, which makes a step take about `Workload.step_s`."""


class Case(NamedTuple):
    """What identifies a run in the results."""

    system: str
    column: Column
    seed: int


def case_of(run: Run) -> Case:
    return Case(run["system"], column_of(run), run["seed"])


def cases(options: argparse.Namespace, results: Results) -> list[Case]:
    """Return the runs to do. The systems take turns, so that a change in the machine's speed affects them alike."""
    columns = [COLUMNS[name] for name in options.columns or (["ddp"] if options.mtbf else COLUMNS)]
    columns = [Column(each.workload, mtbf_s) for each in columns for mtbf_s in options.mtbf or [each.mtbf_s]]
    wanted = (Case(name, each, seed) for each in columns for seed in options.seeds for name in options.systems)
    done = {case_of(run) for run in results["runs"] if options.missing and "problem" not in run}
    possible = (case for case in dict.fromkeys(wanted) if system_named(case.system).can_run(case.column.workload))
    return [case for case in possible if case not in done]


def reference_for(column: Column, options: argparse.Namespace, results: Results) -> dict[str, Any]:
    """Return the time and the weights of the training without fault tolerance. Run it unless the results have them."""
    workload = DDP if column.workload.durable_interval else column.workload  # the reference saves nothing
    known, steps = results["undisturbed"].setdefault(workload.name, {}), options.steps or column.steps
    if str(steps) not in known:
        shorter = {each.steps for each in WORKLOADS.values() if each.durable_interval and each.steps < steps}
        record = goodput_run.run(PLAIN, Setup(workload, [*shorter, steps], options.wait), 0, 0)
        if record["cut_off"]:
            raise BenchmarkFailed(f"the run without faults did not finish\n{record['output']}")
        known |= {mark: end | {"median_step_ms": record["median_step_ms"]} for mark, end in record["reached"].items()}
        store(options.results, results)
        progress(f"{workload.title}, {PLAIN.label}: {record['step_ms']} ms per step")
    return known[str(steps)]


def measure(case: Case, options: argparse.Namespace, results: Results) -> Run:
    name, (workload, mtbf_s), seed = case
    system, steps = system_named(name), options.steps or case.column.steps
    record: Run = {"system": name, "label": system.label, "workload": workload.name, "mtbf_s": mtbf_s, "seed": seed}
    record |= {"steps": steps, "machine": machine()}
    if system.package is not None and not system.package.directory.exists():
        return record | {"problem": "skipped: not installed, use --install"}
    if workload.durable_interval and not shutil.which("bindfs"):
        return record | {"problem": "skipped: install bindfs"}
    record["reference"] = reference_for(case.column, options, results)
    setup = Setup(workload, [steps], options.wait, options.interval or system.interval(case.column))
    if setup.interval:
        record["interval"] = setup.interval
    logs = options.results.with_suffix(".logs") / f"{name}-{workload.name}-{mtbf_s:g}-{seed}"
    try:
        return record | goodput_run.run(system, setup, mtbf_s, seed, logs)
    except BenchmarkFailed as failure:
        return record | {"problem": "failed to start", "output": str(failure)}


def cells_of(row: dict[str, Any]) -> list[str]:
    rate = f"{row['mtbf_s']:g} s" if row["mtbf_s"] else "no faults"
    case = [row["workload"], rate, row["label"], str(row["seed"]), str(row["steps"])]
    if "problem" in row:
        return [*case, row["problem"], *[""] * 9]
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
        f"{row['added_ms']:+.1f} ms" if "added_ms" in row else "",
        f"{row['shared_memory_copies']} copies" if row["system"].startswith("perdure") else "",
        str(row.get("durable_checkpoints", "")),
    ]


def print_summary(summary: list[Run]) -> None:
    texts = {(cell["label"], column_of(cell)): f"{median_text(cell)} ({range_text(cell)})" for cell in summary}
    labels, columns = (list(dict.fromkeys(key[part] for key in texts)) for part in (0, 1))
    head = [["", *(each.workload.title for each in columns)], ["median (range)", *(each.faults for each in columns)]]
    print()
    print_table([*head, *([label, *(texts.get((label, each), "") for each in columns)] for label in labels)])
    print(footnote(summary))


def print_timelines(rows: list[dict[str, Any]]) -> None:
    """Print the median of each part of each system's recoveries."""
    groups: dict[str, list[dict[str, float]]] = {}
    for row in rows:
        groups.setdefault(f"{row['label']}, {row['workload']}", []).extend(row.get("recoveries", ()))
    for label, found in groups.items():
        if found:
            total_ms = statistics.median(sum(parts.values()) for parts in found)
            print(f"\n{label}: {total_ms:.0f} ms from a fault to the next finished step (median of {len(found)})")
        for name in dict.fromkeys(name for parts in found for name in parts):
            values = [parts.get(name, 0.0) for parts in found]
            if max(values):
                print(f"  {name:<14}{statistics.median(values):7.1f} ms  ({min(values):.1f} to {max(values):.1f})")


def parse() -> argparse.Namespace:
    parser = argument_parser("Compare the goodput of perdure and other systems under one schedule of SIGKILLs.")
    names = f"{', '.join(SYSTEMS)}; perdure:N and perdure:auto use that save_interval and no rescue"
    parser.add_argument("--systems", nargs="*", default=list(SYSTEMS), help=f"{names}; none: only show the results")
    parser.add_argument("--columns", nargs="+", choices=list(COLUMNS), help="default: all, or ddp with --mtbf")
    parser.add_argument("--seeds", "--seed", type=int, nargs="+", default=[0, 1, 2], help="schedules of faults")
    parser.add_argument("--missing", action="store_true", help="skip the runs that the results already have")
    parser.add_argument("--keep-reference", action="store_true", help="reuse the last run without fault tolerance")
    parser.add_argument("--mtbf", type=float, nargs="+", help="mean seconds between faults, instead of the column's")
    parser.add_argument("--steps", type=int, help="length of the training (default: depends on the column)")
    parser.add_argument("--wait", type=float, default=WAIT_S, help="seconds of simulated GPU time in each step")
    parser.add_argument("--interval", type=int, help="steps between checkpoints (default: Young and Daly's)")
    parser.add_argument("--results", type=Path, default=ROOT / "build/goodput.json", help="file to add the results to")
    parser.add_argument("--install", action="store_true", help="first install the missing peers into build/peers")
    parser.add_argument("--timeline", action="store_true", help="show the parts of each system's recoveries")
    parser.add_argument(
        "--chart", type=Path, nargs="?", const=ROOT / "docs/goodput.svg", help="run nothing, and draw the results"
    )
    quick = {"systems": ["perdure", "torchrun"], "columns": ["ddp"], "seeds": [0], "steps": 50}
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
    results = load(options.results, options.wait)
    if options.systems and not options.chart:
        isolate_network()
        if not options.keep_reference:
            results["undisturbed"] = {}
        for case in cases(options, results):
            run = measure(case, options, results)
            results["runs"] = [*(old for old in results["runs"] if case_of(old) != case), run]
            store(options.results, results)
            progress("  ".join(cells_of(evaluate(run))).rstrip())
    rows = in_order([evaluate(run) for run in results["runs"]])
    summary = summarize(rows)
    if options.chart:
        options.chart.write_text(goodput_chart.draw(summary))
    if options.json:
        print(json.dumps({"benchmark": "goodput", "machine": machine(), "rows": rows, "summary": summary}))
    else:
        head = ["workload", "fault every", "system", "seed", "steps", "from the first step", "goodput", "faults"]
        head += ["recomputed", "weights", "interval", "step", "added to the median", "shared memory", "durable saves"]
        print_table([head, *map(cells_of, rows)])
        if summary:
            print_summary(summary)
        if options.timeline:
            print_timelines(rows)
    return 1 if any(row.get("problem", "").startswith("failed") for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
