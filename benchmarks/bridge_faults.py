"""Run one Megatron Bridge script under perdure, NVRx and torchrun with the same faults, and compare what they lose.

Each system trains on two nodes with stub GPUs, and has a spare node. README.md describes the method and its limits.
The results are stored after each fault. A run replaces the rows that it measures, and prints all stored rows.
After an interruption, the same command with `--missing` measures only the rows that are not complete.
`--quick` has one early fault of each kind, and does not measure a healthy step.
"""

import argparse
import contextlib
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import harness
from bridge_faults_accounting import (
    DEAD_PORT,
    DEAD_PORT_STEP,
    KINDS,
    QUICK_DEAD_PORT_STEP,
    QUICK_ROUND,
    RANKS,
    ROUNDS,
    Fault,
    Row,
    account,
    first_new_steps,
    has_same_bits,
    planned_faults,
)
from bridge_faults_cluster import ROOT, Cluster, check_requirements
from bridge_faults_systems import LOST_NODE_FILE, NODES, REFERENCE, SYSTEMS, Launch
from bridge_faults_table import LEGEND, aims, table
from fault_mix import keep_logs
from goodput_results import store
from goodput_tables import markdown
from harness import PEERS, BenchmarkFailed, Event, Job
from peer_packages import NVRX

SCRIPT = str(PEERS / "bridge_pretrain.py")


class OutOfTime(Exception):
    """A system has used up its minutes."""


def plan_of(options: argparse.Namespace) -> list[Fault]:
    if options.dead_port:
        return [Fault(QUICK_DEAD_PORT_STEP if options.quick else DEAD_PORT_STEP, DEAD_PORT)]
    rounds = [QUICK_ROUND] if options.quick else ROUNDS[: options.rounds]
    return [fault for fault in planned_faults(rounds) if fault.kind in options.kinds]


def conditions_of(options: argparse.Namespace) -> Row:
    """Return the options that affect a row, as they are stored with it."""
    plan = [list(fault) for fault in plan_of(options)]
    return {"plan": plan, "hang_timeout_s": options.hang_timeout, "notice_s": options.notice}


class Driver:
    """Plays the scheduler and the hardware for one system's job.

    After a launch or a recovery, the ranks wait at their first new step while the file `hold` exists. Spares, fork
    servers and checkpoint workers get ready in that time, as they would in the hours between real faults.
    """

    def __init__(self, name: str, job: Job, cluster: Cluster, options: argparse.Namespace) -> None:
        self._name = name
        self._system = SYSTEMS[name]
        self._job = job
        self._cluster = cluster
        self._options = options
        self._hold = job.folder / "hold"
        self._lost_node = job.folder / LOST_NODE_FILE
        self._deadline = time.monotonic() + 60 * options.minutes
        self._failed: list[int] = []
        self._port = 0
        self._is_complete = False
        plan = plan_of(options)
        self._faults = [] if name == REFERENCE else plan
        self._checked_steps = first_new_steps(plan) if name == REFERENCE else []

    def run(self, store_row: Callable[[], None]) -> None:
        self._launch()
        for _ in self._faults:
            self._release()
            fault = self._next_fault()
            try:
                self._recover(fault)
            except BenchmarkFailed as error:
                harness.progress(f"{self._name} FAILED after the {fault['fault']} in step {fault['step']}: {error}")
                self._failed.append(fault["step"])
                store_row()
                if fault["fault"] != DEAD_PORT:
                    self._launch()
            store_row()
            harness.progress(f"{self._name}: {self.row()['faults'][-1]}")
        if self._checked_steps:
            self._release()
            self._wait_for("last step", lambda: len(self._job.events("digest", step=self._checked_steps[-1])) == RANKS)
        self._is_complete = True

    def row(self) -> Row:
        figures = account(self._job.events(), self._failed)
        return figures | conditions_of(self._options) | {"is_complete": self._is_complete}

    def _wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait for as long as the job finishes steps."""
        began = time.monotonic()
        while not condition():
            now = time.monotonic()
            if now > self._deadline:
                raise OutOfTime
            if not self._cluster.is_running():
                raise BenchmarkFailed(f"waiting for the {what}: all launchers have exited\n{self._job.tail()}")
            quiet_since = now - self._options.patience
            if began < quiet_since and not self._job.events("step", after=quiet_since):
                raise BenchmarkFailed(f"no {what}, and no step for {self._options.patience:.0f} s\n{self._job.tail()}")
            time.sleep(0.05)

    def _wait_for_new_step(self, since: float) -> None:
        self._wait_for("new step", lambda: len(self._job.events("digest", after=since)) >= RANKS)

    def _launch(self) -> None:
        """End all processes, and start the job on its remaining nodes and on new ones in place of lost ones."""
        self._job.kill_all()
        self._hold.touch()
        self._lost_node.unlink(missing_ok=True)
        while len(self._cluster.nodes) < NODES:
            self._cluster.add_node()
        began = time.monotonic()
        self._port = harness.free_port()
        self._start_coordinator()
        for index in range(1, NODES):
            self._start_node(index)
        self._wait_for_new_step(began)

    def _start_coordinator(self) -> None:
        began = time.time()
        self._start_node(0)
        if self._system.address_file is not None:
            path = self._job.folder / self._system.address_file

            def is_new() -> bool:
                with contextlib.suppress(FileNotFoundError):
                    return path.stat().st_mtime > began
                return False

            self._wait_for("coordinator", is_new)

    def _start_node(self, index: int) -> None:
        launch = Launch(index, self._port, self._options.hang_timeout, self._options.notice)
        training = {
            "blocks": self._system.blocks(launch.hang_s),
            "faults": self._faults,
            "checked_steps": self._checked_steps,
            "has_old_nvrx": self._system.needs_old_nvrx,
        }
        arguments = [*self._system.launcher(launch), SCRIPT, json.dumps(training)]
        self._cluster.start(self._cluster.nodes[index], arguments, self._system.environment(launch))

    def _release(self) -> None:
        self._cluster.wait_until_idle(limit_s=self._options.patience / 3)
        self._hold.unlink()

    def _next_fault(self) -> Event:
        held = self._job.events("digest")[-1]
        self._wait_for("next fault", lambda: bool(self._job.events("fault", after=held["t"])))
        return self._job.events("fault")[-1]

    def _recover(self, fault: Event) -> None:
        if fault["fault"] == "preemption":
            self._cluster.preempt(self._options.notice)
            self._launch()
            return
        if fault["fault"] == "node":
            self._cluster.lose(fault["node"])
            self._lost_node.touch()
        self._wait_for_new_step(fault["t"])


def load(path: Path) -> dict[str, Row]:
    return json.loads(path.read_text()) if path.exists() else {}


def missing_rows(options: argparse.Namespace) -> list[str]:
    """Return the chosen systems that have no complete row with the same conditions."""
    results = load(options.results)
    wanted = conditions_of(options) | {"is_complete": True}
    return [name for name in options.systems if not wanted.items() <= results.get(name, {}).items()]


def measure(name: str, options: argparse.Namespace) -> bool:
    """Run one system's job and store its row. Return whether the job has recovered from all faults."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory, Job() as job, contextlib.chdir(job.folder):
        cluster = Cluster(job, Path(memory), needs_old_nvrx=SYSTEMS[name].needs_old_nvrx)
        driver = Driver(name, job, cluster, options)

        def store_row() -> None:
            store(options.results, load(options.results) | {name: driver.row()})

        try:
            driver.run(store_row)
        except BenchmarkFailed as error:
            harness.progress(f"{name} FAILED: {error}")
            return False
        except OutOfTime:
            harness.progress(f"{name} was ended after {options.minutes:g} minutes: raise --minutes")
            return False
        finally:
            job.kill_all()
            store_row()
            keep_logs(job, options.results.with_suffix("") / name)
        return not any(fault["failed"] for fault in driver.row()["faults"])


def print_results(results: dict[str, Row], options: argparse.Namespace) -> None:
    if options.json:
        found = [aim._asdict() | {"is_met": aim.is_met} for aim in aims(results)]
        harness.report("bridge_faults", [], as_json=True, systems=results, aims=found)
        return
    if options.markdown:
        print(markdown(table(results)))
    else:
        harness.print_table(table(results))
    print("", LEGEND, *aims(results), sep="\n")


def parse_options() -> argparse.Namespace:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--systems", nargs="*", default=list(SYSTEMS), choices=SYSTEMS, help="none: only print")
    parser.add_argument("--missing", action="store_true", help="keep the stored rows that are complete")
    parser.add_argument(
        "--rounds", type=int, default=len(ROUNDS), choices=range(1, len(ROUNDS) + 1), help="faults of each kind"
    )
    parser.add_argument("--kinds", nargs="+", default=list(KINDS), choices=KINDS, help="the kinds of fault")
    parser.add_argument("--dead-port", action="store_true", help="one dead port in place of all other faults")
    parser.add_argument("--hang-timeout", type=int, default=8, help="the seconds until every system notices a hang")
    parser.add_argument("--notice", type=int, default=15, help="the seconds from a preemption's SIGTERM to SIGKILL")
    parser.add_argument("--patience", type=float, default=240, help="a job fails after so many seconds without a step")
    parser.add_argument("--minutes", type=float, default=20, help="the limit for each system")
    parser.add_argument("--markdown", action="store_true", help="print the table in Markdown")
    parser.add_argument(
        "--results",
        type=lambda path: Path(path).resolve(),
        help="the JSON file of the results. The directory of the same name gets the logs",
    )
    options = harness.parse_options(parser)
    if options.results is None:
        job = "bridge_faults-port" if options.dead_port else "bridge_faults"
        suffix = "-quick" if options.quick else ""
        options.results = ROOT / f"build/{job}{suffix}.json"
    return options


def prepare(systems: list[str]) -> None:
    check_requirements()
    if any(SYSTEMS[name].needs_old_nvrx for name in systems):
        NVRX.install()
    harness.isolate_network()


def main() -> int:
    options = parse_options()
    if options.missing:
        options.systems = missing_rows(options)
    if options.systems:
        prepare(options.systems)
    has_failed = False
    for name in options.systems:
        began = time.monotonic()
        if not measure(name, options):
            has_failed = True
        harness.progress(f"{name} took {time.monotonic() - began:.0f} s")
    results = load(options.results)
    print_results(results, options)
    bits = [has_same_bits(row, results.get(REFERENCE)) for row in results.values()]
    return int(has_failed or False in bits)


if __name__ == "__main__":
    sys.exit(main())
