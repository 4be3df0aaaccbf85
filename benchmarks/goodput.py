"""Measure the time that a fault loses and the time that is added to a step, for perdure and five other systems.

Every system runs the same training (`peers/goodput_training.py`) under the same schedule of faults. README.md has
the method. Each job's result is added to a JSON file at once, so a run can be cut short, and several invocations can
fill one table. The jobs' logs go to a directory beside that file.
"""

import argparse
import shutil
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path

import goodput_run
import goodput_tables
import msgspec
from goodput_accounting import account
from goodput_plan import Case, cases_of, reference_of, schedule
from goodput_results import Figures, Results, Run, cells_of, evaluate, load, store, unchecked_steps
from goodput_systems import SYSTEMS, baseline
from goodput_workloads import WORKLOADS, Fault
from harness import BenchmarkFailed, argument_parser, isolate_network, machine, parse_options, print_table, progress
from peer_packages import Revision, install_all

ROOT = Path(__file__).resolve().parents[1]
DEFAULT_SYSTEMS = ["perdure", "nvrx", "perdure-tuned", "perdure-large", "torchrun", "torchft", "lm-resiliency"]


def plan(options: argparse.Namespace, results: Results) -> list[Case]:
    """Return the jobs to run, in their order."""
    systems = [SYSTEMS[name] for name in options.systems]
    if options.baseline:
        systems.append(baseline(options.baseline))
    workloads = [WORKLOADS[name] for name in options.workloads]
    per_job = 0 if options.fault is Fault.NONE else options.faults_per_job
    done = {run["name"] for cell in cells_of(results) for run in cell if options.missing and not run["failure"]}
    cases: list[Case] = []
    for group in cases_of(systems, workloads, options.fault, schedule(options.passes, per_job, options.seed)):
        if wanted := [case for case in group if case.name not in done]:
            cases += [reference_of(wanted[0]), *wanted]
    return cases


def requirement_of(case: Case) -> str | None:
    """Return what is missing to run a job."""
    if case.system.package is not None and not case.system.package.directory.exists():
        return f"{case.system.label} is not installed: use --install"
    if case.workload.has_slow_storage and not shutil.which("bindfs"):
        return "slow storage needs bindfs: install it"
    return None


def measure(case: Case, options: argparse.Namespace) -> Run:
    """Run a job and return its record. No failure of a job ends the invocation."""
    run: Run = {"name": case.name, "system": case.system.name, "label": case.system.label}
    run |= {"workload": case.workload.name, "fault": case.fault, "interval": case.interval, "machine": machine()}
    run |= {"begins_cell": case.pass_number == 0 and not options.missing, "failure": requirement_of(case)}
    if run["failure"]:
        return run
    logs = options.results.with_suffix(".logs") / case.name
    started = time.monotonic()
    try:
        with goodput_run.running(case, logs, options.patience) as driver:
            observed = driver.run()
            run["observed"] = observed._replace(events=[])._asdict()  # the events are in the logs
            run |= account(observed)
    except BenchmarkFailed as failure:
        run["failure"] = str(failure)
    except Exception:
        progress(traceback.format_exc())
        if "step_ms" not in run:  # otherwise only the cleanup has failed
            run["failure"] = traceback.format_exc()
    return run | {"seconds": round(time.monotonic() - started, 1)}


def outcome(run: Run) -> str:
    if run["failure"]:
        return f"FAILED: {run['failure'].splitlines()[0]}"
    lost_ms = [round(fault["recovery_ms"] + fault["repeated_ms"]) for fault in run["faults"]]
    return f"{run['seconds']:.0f} s, step {run['step_ms']:.1f} ms, lost {lost_ms} ms"


def measure_all(cases: list[Case], options: argparse.Namespace, results: Results) -> None:
    deadline = time.monotonic() + 60 * options.minutes
    finished = 0
    with suppress(KeyboardInterrupt):  # the finished jobs are still checked and shown
        while finished < len(cases) and time.monotonic() < deadline:
            run = measure(cases[finished], options)
            results["runs"].append(run)
            store(options.results, results)
            finished += 1
            progress(f"{finished}/{len(cases)} {run['name']}: {outcome(run)}")
    if finished < len(cases):
        progress(f"{len(cases) - finished} jobs are left: repeat the command with --missing to run them")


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


def show(table: list[Figures], options: argparse.Namespace) -> None:
    if options.json:
        rows = [cell._asdict() | {"workload": cell.workload.name} for cell in table]
        result = {"benchmark": "goodput", "machine": machine(), "rows": rows}
        print(msgspec.json.encode(result).decode())  # unlike json, it writes NaN as null
        return
    for title, rows in goodput_tables.tables(table).items():
        if options.markdown:
            print(f"**{title}**\n\n{goodput_tables.markdown(rows)}")
        else:
            print(title)
            print_table(rows)
        print()
    if table:
        print(f"{goodput_tables.METHOD}\nMeans with 95 % confidence intervals. {goodput_tables.footnote(table)}")


def parse() -> argparse.Namespace:
    parser = argument_parser("Measure the time lost per fault, the time added per step, and goodput.")
    add = parser.add_argument
    add("--systems", nargs="*", choices=SYSTEMS, default=DEFAULT_SYSTEMS, help="with none, only compare the weights")
    add("--workloads", nargs="+", choices=WORKLOADS, default=["ddp", "fsdp"])
    add("--fault", type=Fault, choices=list(Fault), default=Fault.DEATH)
    add("--baseline", metavar="REVISION", help="also run the README's command with perdure at this git revision")
    add("--passes", type=int, default=5, help="the number of jobs of each system and workload")
    add("--faults-per-job", type=int, default=4)
    add("--seed", type=int, default=0, help="chooses the moments of the faults")
    add("--minutes", type=float, default=float("inf"), help="start no job later than this")
    add("--patience", type=float, default=1.0, help="multiply the timeouts by this, on a slow machine")
    add("--missing", action="store_true", help="skip the jobs that the results already have")
    add("--results", type=Path, default=ROOT / "build/goodput.json", help="file to add the results to")
    add("--install", action="store_true", help="first install the missing peers into build/peers")
    add("--markdown", action="store_true", help="run nothing, and print the results as Markdown")
    quick = {"systems": ["perdure", "torchrun"], "workloads": ["ddp"], "passes": 1, "faults_per_job": 2}
    options = parse_options(parser, **quick, results=ROOT / "build/goodput-quick.json")
    if options.markdown and not options.results.exists():
        parser.error(f"{options.results} does not exist: run the benchmark without --markdown first")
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
    if not options.markdown:
        prepare(options)
        measure_all(plan(options, results), options, results)
        check_weights(options, results)
    table = evaluate(results)
    show(table, options)
    has_failed = any(run["failure"] for run in results["runs"][earlier:])
    return int(has_failed or any(cell.is_exact is False for cell in table))


if __name__ == "__main__":
    sys.exit(main())
