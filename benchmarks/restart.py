"""Compare the time from a fault until the training function runs again, for perdure and another system.

Both sides alternate, run the same workload (`peers/workload.py`) and get the same injected fault.
"""

import argparse
import sys
from collections.abc import Callable
from functools import partial

import systems
from harness import BenchmarkFailed, Row, argument_parser, in_turns, isolate_network, parse_options, progress, report
from peer_packages import NVRX, TORCHFT
from systems import Recovery, Scenario, System

PEERS: dict[str, System] = {
    "nvrx": systems.nvrx,
    "torchrun": systems.torchrun,
    "ft_launcher": systems.ft_launcher,
    "torchft": systems.torchft,
}
FAULTS_IN_ONE_JOB = {"exception": 5, "hang": 3, "sigkill": 1}
"""Faults per job, by kind. SIGKILL uses up the hot spare, so it is injected only once."""

QUIET_WITHOUT_RESERVE_S = 5.0
"""Delay before a fault, so that perdure's fork server has finished its imports."""

QUIET_UNMODIFIED_S = 10.0
"""The same delay for an unmodified script, whose fork server also repeats the imports of its set-up."""

SOFT_TIMEOUT_MS = {"fast": 1_000.0, "default": 60_000.0}


failures: list[str] = []
"""Jobs that did not recover. They are reported at the end, and the other jobs still run."""


def scenario_of(peer: str, ranks: int, fault: str, profile: str) -> Scenario:
    faults = 1 if (fault == "hang" and profile == "default") or peer != "nvrx" else FAULTS_IN_ONE_JOB[fault]
    return Scenario(ranks, fault, faults, 1 if fault == "sigkill" else 0, profile)


def side(system: System, scenario: Scenario, name: str, into: list[Recovery]) -> Callable[[], None]:
    """Return a function that runs one job of `system` and appends its recoveries to `into`."""
    case = f"{scenario.fault} ranks={scenario.ranks} {scenario.profile} {name}"

    def job() -> None:
        try:
            got = system(scenario)
        except BenchmarkFailed as failure:
            failures.append(f"{case}: {failure}")
            progress(failures[-1])
            return
        into.extend(got)
        progress(f"{case}: {', '.join(f'{recovery.enter_ms:.1f}' for recovery in got)} ms")

    return job


def measure(ours: System, peer: System, scenario: Scenario, jobs: int) -> tuple[list[Recovery], list[Recovery]]:
    """Run `jobs` jobs of each system, alternating, and return their recoveries."""
    found: tuple[list[Recovery], list[Recovery]] = ([], [])
    in_turns([side(ours, scenario, "perdure", found[0]), side(peer, scenario, "peer", found[1])], jobs)
    return found


def rows_of(case: str, peer_name: str, scenario: Scenario, ours: list[Recovery], theirs: list[Recovery]) -> list[Row]:
    enter = ([r.enter_ms for r in ours], [r.enter_ms for r in theirs])
    collective = ([r.collective_ms for r in ours], [r.collective_ms for r in theirs])
    rows = [Row(case, "restart", "ms", *enter, peer_name), Row(case, "first collective", "ms", *collective, peer_name)]
    if scenario.fault == "hang":
        limit = SOFT_TIMEOUT_MS[scenario.profile]
        after = [value - limit for value in enter[0]], [value - limit for value in enter[1]]
        rows.append(Row(case, "restart past the limit", "ms", *after, peer_name))
    return rows


def compare_nvrx(options: argparse.Namespace) -> list[Row]:
    rows: list[Row] = []
    for profile in options.profiles:
        for fault in options.faults:
            for ranks in options.ranks:
                scenario = scenario_of("nvrx", ranks, fault, profile)._replace(age_s=options.age)
                jobs = options.jobs if fault != "hang" else 1
                ours, theirs = measure(systems.perdure, systems.nvrx, scenario, jobs)
                name = f"{systems.peer_name('nvrx')} {profile}"
                rows += rows_of(f"{fault} ranks={ranks}", name, scenario, ours, theirs)
    return rows


def compare_launcher(options: argparse.Namespace) -> list[Row]:
    """Compare recovery from SIGKILL with a launcher that restarts all processes.

    perdure runs in three ways: with one hot spare; without one, so that a new process replaces the dead rank; and with
    the peer's unmodified script, where all processes are restarted.
    """
    rows: list[Row] = []
    unmodified = partial(systems.perdure, worker="elastic_worker.py")
    for ranks in options.ranks:
        scenario = scenario_of(options.peer, ranks, "sigkill", "default")
        bare = scenario._replace(reserves=0, quiet_s=QUIET_WITHOUT_RESERVE_S)
        later = scenario._replace(reserves=0, quiet_s=QUIET_UNMODIFIED_S)
        theirs: list[Recovery] = []
        cases: dict[str, tuple[System, Scenario, list[Recovery]]] = {
            "": (systems.perdure, scenario, []),
            ", no reserve": (systems.perdure, bare, []),
            ", unmodified script": (unmodified, later, []),
        }
        ours = [side(system, broken, f"perdure{name}", found) for name, (system, broken, found) in cases.items()]
        in_turns([*ours, side(PEERS[options.peer], scenario, "peer", theirs)], options.jobs)
        for name, (_, _, found) in cases.items():
            rows += rows_of(f"sigkill ranks={ranks}{name}", systems.peer_name(options.peer), scenario, found, theirs)
    return rows


def compare_torchft(options: argparse.Namespace) -> list[Row]:
    """Compare the time until the surviving ranks finish a collective. Neither side replaces the dead rank."""
    rows: list[Row] = []
    for profile in options.profiles:
        for ranks in options.ranks:
            scenario = scenario_of("torchft", ranks, "sigkill", profile)._replace(reserves=0)
            ours, theirs = measure(partial(systems.perdure, respawn=False), systems.torchft, scenario, options.jobs)
            collective = [r.collective_ms for r in ours], [r.collective_ms for r in theirs]
            case = f"sigkill ranks={ranks}, survivors go on"
            rows.append(Row(case, "first collective", "ms", *collective, f"torchft {profile}"))
    return rows


def main() -> int:
    parser = argument_parser("Compare the restart latency of perdure and another system.")
    parser.add_argument("--peer", choices=list(PEERS), default="nvrx")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--faults", nargs="+", choices=list(FAULTS_IN_ONE_JOB), default=list(FAULTS_IN_ONE_JOB))
    parser.add_argument("--profiles", nargs="+", choices=["fast", "default"], default=["fast", "default"])
    parser.add_argument("--jobs", type=int, default=3, help="jobs per system; hangs always use one job")
    parser.add_argument(
        "--age",
        type=float,
        default=QUIET_WITHOUT_RESERVE_S,
        help="with --peer=nvrx: seconds of training before the first fault",
    )
    options = parse_options(parser, ranks=[2], faults=["exception", "sigkill"], profiles=["fast"], jobs=1)
    if options.peer != "torchrun":
        (TORCHFT if options.peer == "torchft" else NVRX).activate()
    isolate_network()
    compare = {"nvrx": compare_nvrx, "torchft": compare_torchft}.get(options.peer, compare_launcher)
    rows = compare(options)
    report("restart", rows, options.json, failures=failures)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
