"""Measure the time that a fault loses and the time that is added to a step, for perdure and five other systems.

Every system runs the same training (`peers/goodput_training.py`) under the same schedule of faults. Goodput is the
training's speed as a share of its speed without faults and fault tolerance. Each result is added to a JSON file at
once, so several invocations can fill one table. The jobs' logs go to a directory beside it.
"""

import argparse
import json
import shutil
import subprocess
import sys
import time
import traceback
from pathlib import Path

import goodput_chart
import goodput_run
import goodput_tables
from goodput_accounting import account
from goodput_plan import ALL_GROUPS, GROUPS, PERIOD_S, Case, cases_of, schedule, with_references
from goodput_results import Results, Run, Table, evaluate, is_complete, load, store, unchecked_steps
from goodput_systems import BASELINE, PLAIN, SYSTEMS, baseline
from goodput_workloads import WORKLOADS, Fault
from harness import BenchmarkFailed, argument_parser, isolate_network, machine, parse_options, print_table, progress
from peer_packages import Revision, install_all

ROOT = Path(__file__).resolve().parents[1]


def plan(options: argparse.Namespace, results: Results) -> list[Case]:
    """Return the jobs to run, in their order."""
    known = dict(SYSTEMS)
    if options.baseline:
        known[BASELINE] = baseline(options.baseline)
    systems = {name: system for name, system in known.items() if name in options.systems}
    done = {run["name"] for run in results["runs"] if options.missing and is_complete(run)}
    groups: list[list[Case]] = []
    for group in ALL_GROUPS if options.all else GROUPS:
        wanted = [
            case._replace(periods=options.periods or case.periods, seeds=tuple(options.seeds), mtbf_s=options.mtbf)
            for case in cases_of(group, systems)
            if case.workload.name in options.workloads and case.fault in options.faults and case.name not in done
        ]
        groups.append(wanted)
    return with_references(groups)


def print_plan(cases: list[Case]) -> None:
    rows = [["job", "faults", "interval", "seconds", "ends at minute"]]
    total_s = 0.0
    for case in cases:
        total_s += case.expected_s
        faults = len(list(schedule(case)))
        rows.append([case.name, str(faults), str(case.interval), f"{case.expected_s:.0f}", f"{total_s / 60:.1f}"])
    print_table(rows)


def requirement_of(case: Case) -> str | None:
    """Return what is missing to run a job."""
    if case.system.package is not None and not case.system.package.directory.exists():
        return f"{case.system.label} is not installed: use --install"
    if case.workload.durable_interval and not shutil.which("bindfs"):
        return "slow storage needs bindfs: install it"
    return None


def measure(case: Case, options: argparse.Namespace) -> Run:
    """Run a job and return its record. No failure of a job ends the invocation."""
    run: Run = {"name": case.name, "system": case.system.name, "label": case.system.label}
    run |= {"workload": case.workload.name, "fault": case.fault, "period_s": case.period_s, "interval": case.interval}
    run |= {"scheduled": len(list(schedule(case))), "machine": machine(), "failure": requirement_of(case)}
    if run["failure"]:
        return run
    logs = options.results.with_suffix(".logs") / case.name
    started = time.monotonic()
    try:
        with goodput_run.running(case, logs, options.patience) as driver:
            observed = driver.run()
            run["observed"] = observed._replace(events=[])._asdict()  # the events are in the logs
            run |= account(observed, case.seeds, case.stretch_s)
    except BenchmarkFailed as failure:
        run["failure"] = str(failure)
    except Exception:
        progress(traceback.format_exc())
        if "stretches" not in run:  # otherwise only the cleanup has failed
            run["failure"] = traceback.format_exc()
    return run | {"seconds": round(time.monotonic() - started, 1)}


def outcome(case: Case, results: Results) -> str:
    run = results["runs"][-1]
    if run["failure"]:
        return f"FAILED: {run['failure'].splitlines()[0]}"
    facts = [f"{run['seconds']:.0f} s", f"step {run['step_ms']:.1f} ms"]
    job = evaluate(results).get((case.system.name, case.workload, case.fault))
    if job and job.goodput:
        facts.append(f"goodput {goodput_tables.spread_text(job.goodput, '%', 100)}")
    if job and job.lost_ms:
        facts.append(f"lost {goodput_tables.spread_text(job.lost_ms, 'ms', form='.0f')} in {len(job.faults)} faults")
    return ", ".join(facts)


def measure_all(cases: list[Case], options: argparse.Namespace, results: Results) -> None:
    deadline = time.monotonic() + 60 * options.minutes
    for number, case in enumerate(cases):
        needed = cases[number : number + 2] if case.system is PLAIN else [case]  # a reference is useless by itself
        if time.monotonic() + sum(job.expected_s for job in needed) > deadline:
            progress(f"{len(cases) - number} jobs do not fit into --minutes: run them with --missing")
            return
        results["runs"].append(measure(case, options))
        store(options.results, results)
        progress(f"{number + 1}/{len(cases)} {case.name}: {outcome(case, results)}")


def check_weights(options: argparse.Namespace, results: Results) -> None:
    """Compute the undisturbed weights of the steps at which the jobs have ended."""
    for workload, steps in unchecked_steps(results).items():
        progress(f"training {workload.title} to step {max(steps)} to compare weights; the machine need not be idle")
        try:
            digests = goodput_run.undisturbed_weights(workload, steps, options.patience)
        except BenchmarkFailed as failure:
            progress(f"FAILED: {failure}")
            continue
        results["weights"].setdefault(workload.name, {}).update(digests)
        store(options.results, results)


def show(table: Table, options: argparse.Namespace) -> None:
    if options.json:
        rows = [job._asdict() | {"workload": job.workload.name} for job in table.values()]
        aims = dict(goodput_tables.aims(table))
        print(json.dumps({"benchmark": "goodput", "machine": machine(), "rows": rows, "aims": aims}))
        return
    for title, rows in goodput_tables.tables(table).items():
        if options.markdown:
            print(f"**{title}**\n\n{goodput_tables.markdown(rows)}")
        else:
            print(title)
            print_table(rows)
        print()
    print(goodput_tables.footnote(table.values()))


def parse() -> argparse.Namespace:
    parser = argument_parser("Measure the time lost per fault, the time added per step, and goodput.")
    systems, workloads, faults = [*SYSTEMS, BASELINE], list(WORKLOADS), [fault.value for fault in Fault]
    add = parser.add_argument
    add("--systems", nargs="*", choices=systems, default=systems, help="with none, only compare the weights")
    add("--workloads", nargs="+", choices=workloads, default=workloads)
    add("--faults", nargs="+", choices=faults, default=faults)
    add("--all", action="store_true", help="run every combination of these, and not only the most informative ones")
    add("--baseline", metavar="REVISION", help="also run perdure as it was at this git revision")
    add("--seeds", type=int, nargs="+", default=[0, 1, 2], help="schedules of faults")
    add("--periods", type=int, help="periods with one fault each, per seed (default: 2 for the closest peers, else 1)")
    add("--mtbf", type=float, default=PERIOD_S, help="seconds between deaths")
    add("--minutes", type=float, default=float("inf"), help="start no job that would end later than this")
    add("--patience", type=float, default=1.0, help="multiply the timeouts by this, on a slow machine")
    add("--missing", action="store_true", help="skip the jobs that the results already have")
    add("--results", type=Path, default=ROOT / "build/goodput.json", help="file to add the results to")
    add("--install", action="store_true", help="first install the missing peers into build/peers")
    add("--plan", action="store_true", help="run nothing, and list the jobs with their expected durations")
    add("--markdown", action="store_true", help="run nothing, and print the results as Markdown")
    add("--chart", type=Path, nargs="?", const=ROOT / "docs/goodput.svg", help="run nothing, and draw the results")
    quick = {"systems": ["perdure", "torchrun"], "workloads": ["ddp"], "faults": ["death"], "seeds": [0]}
    options = parse_options(parser, **quick, results=ROOT / "build/goodput-quick.json")
    if (options.chart or options.markdown) and not options.results.exists():
        parser.error(f"{options.results} does not exist: run the benchmark without --chart and --markdown first")
    return options


def prepare(options: argparse.Namespace) -> None:
    if options.install:
        install_all()
    if options.baseline:
        try:
            Revision(options.baseline).install()
        except subprocess.CalledProcessError:
            sys.exit(f"git cannot export --baseline {options.baseline}: name a revision of this repository")
    isolate_network()


def main() -> int:
    options = parse()
    results = load(options.results)
    earlier = len(results["runs"])
    if not (options.chart or options.markdown):
        cases = plan(options, results)
        minutes = sum(case.expected_s for case in cases) / 60
        progress(f"{len(cases)} jobs need about {minutes:.1f} minutes on an idle machine with two cores")
        if options.plan:
            print_plan(cases)
            return 0
        prepare(options)
        measure_all(cases, options, results)
        check_weights(options, results)
    table = evaluate(results)
    if options.chart:
        options.chart.write_text(goodput_chart.draw(table))
    show(table, options)
    has_failed = any(run["failure"] for run in results["runs"][earlier:])
    return int(has_failed or any(job.is_exact is False for job in table.values()))


if __name__ == "__main__":
    sys.exit(main())
