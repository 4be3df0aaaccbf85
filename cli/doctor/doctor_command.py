"""`perdure doctor`: checks this node, or all nodes under `srun`, for problems that would break a job.

Prints one line per problem, with its fix. With several nodes, the first node prints the results of all.
"""

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import trio

from ...controller.journal.run_directory import RunDirectory, RunDirectoryError
from ...protocol.config.rules import ConfigurationError
from ...protocol.exit_codes import ExitCode
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.mounts import mount_of
from ...protocol.host.text import counted
from ...protocol.settings import LOCAL, SAVE
from .. import configuration
from ..launch import torchrun_options
from ..launch.launcher import find_place, find_run_dir, in_slurm_step
from ..launch.private_runs import describe_move, move_if_exposed
from .machine_checks import check, facts
from .rendezvous import WITHIN_S, RendezvousError, gather, join
from .report import Diagnosis, NodeReport, diagnose_nodes, diagnoses_of, names

SYNC_S = 1.0
"""Warn if writing and syncing a small file takes more than this many seconds."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    ranks = "Check for a job with N ranks per node. (default: 1)"
    parser.add_argument("--nproc", type=torchrun_options.ranks, default=1, metavar="N", help=ranks)
    parser.add_argument(
        "--run-dir", metavar="DIR", help="The run directory that the job will use. (default: perdure-runs/ID)"
    )
    configuration.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    """Run `perdure doctor` and print the problems it finds. Returns 1 if anything would break a job, otherwise 0."""
    place = find_place(os.environ, None, None)
    directory = find_run_dir(os.environ, args.run_dir, place.job)
    count = place.agents if in_slurm_step(os.environ) else 1
    report = NodeReport(place.agent, tuple(check_node(args)), facts(os.environ))
    if count == 1 and (moved := move_if_exposed(directory)):
        report = report.with_diagnoses(Diagnosis(describe_move(directory, moved), is_error=False))
        directory = moved
    try:
        RunDirectory.open(directory)
        report = report.with_diagnoses(*check_directory(directory))
        if count > 1 and place.order > 0:
            trio.run(join, directory, report)
            return ExitCode.COMPLETED
        reports = [report]
        if count > 1:
            reports += trio.run(gather, directory, count - 1)
    except (RunDirectoryError, RendezvousError) as error:
        reports = [report.with_diagnoses(Diagnosis(str(error)))]
    finally:
        if not (args.run_dir or "PERDURE_RUN_DIR" in os.environ):
            remove_empty(directory)
    return print_reports(reports, count if place.order == 0 else 1)


def check_node(args: argparse.Namespace) -> Iterator[Diagnosis]:
    try:
        chosen = configuration.load(args, os.environ, Path.cwd())
        yield from (Diagnosis(line, is_error=False) for line in chosen.warnings)
        configuration.try_directories(chosen, (SAVE, LOCAL, "ft_state_dir"), allows_outage=False)
    except ConfigurationError as error:
        yield from diagnoses_of(error.violations)
    yield from check(os.environ, args.nproc)


def check_directory(directory: Path) -> Iterator[Diagnosis]:
    """Check the mount options and the sync latency of a writable run directory, which the controller depends on."""
    if mount := mount_of(directory.resolve()):
        yield from check_mount(directory, mount.options)
    yield from check_speed(directory)


def check_mount(directory: Path, options: frozenset[str]) -> Iterator[Diagnosis]:
    if "soft" in options:
        text = f"{directory} is mounted with `soft`, so writes are lost while its server is unreachable"
        yield Diagnosis(f"{text}: mount it with `hard`", is_error=False)


def check_speed(directory: Path) -> Iterator[Diagnosis]:
    trial = directory / "doctor.trial"
    begin = time.monotonic()
    try:
        write_atomic(trial, b"perdure doctor")
    finally:
        remove_file(trial)
    took = time.monotonic() - begin
    if took > SYNC_S:
        text = f"{directory} takes {took:.1f} s to sync a small file, which delays every recovery"
        yield Diagnosis(f"{text}: choose another --run-dir, on a faster file system", is_error=False)


def remove_empty(directory: Path) -> None:
    """Remove a run directory that was created only for `perdure doctor`, and its parent, if they are empty."""
    with suppress(OSError):
        directory.rmdir()
        directory.parent.rmdir()


def print_reports(reports: list[NodeReport], count: int) -> int:
    reports = sorted(reports, key=lambda report: report.node)
    found = list(diagnose_nodes(reports))
    if missing := count - len(reports):
        text = f"{missing} of {count} nodes did not report within {WITHIN_S:g} s: see their own output"
        found.insert(0, ("all", Diagnosis(text)))
    for where, diagnosis in found:
        print(f"{'ERROR' if diagnosis.is_error else 'warning'} {where}: {diagnosis.text}")
    errors = sum(diagnosis.is_error for _, diagnosis in found)
    summary = f"{counted(errors, 'error')}, {counted(len(found) - errors, 'warning')}" if found else "no problems found"
    versions = ", ".join(f"{name} {reports[0].facts[name]}" for name in ("perdure", "Python", "torch"))
    print(f"checked {names([report.node for report in reports])}: {summary} ({versions})")
    return ExitCode.FAILED if errors else ExitCode.COMPLETED
