"""`perdure jobs [DIR ...]`: lists jobs with their health and goodput, and their bad nodes."""

import argparse
import json
import os
import shlex
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from ..controller.log.lines import one_line
from ..controller.views.terminal import console_for, render, table
from ..controller.views.words import date_and_time, duration
from ..protocol.exit_codes import ExitCode
from ..protocol.host.host_lists import compress, is_plain_name
from ..protocol.host.text import excerpt, shortened
from .job_list import ListedJob, list_jobs
from .job_selection import RUNS, is_run_dir
from .launch.private_runs import locate, moved_parents
from .node_list import BadNode, bad_nodes
from .options import positive_integer
from .printing import print_lines, print_note

NAME_WIDTH = 60


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "directories",
        type=Path,
        nargs="*",
        metavar="DIR",
        help="A run directory, or a directory of run directories. (default: perdure-runs, the run directories in the "
        "working directory, and PERDURE_RUN_DIR)",
    )
    parser.add_argument(
        "--min-jobs",
        type=positive_integer,
        metavar="N",
        help="List the nodes that are bad in at least N jobs. (default: 2, or 1 after a failed health check)",
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--bad-nodes", action="store_true", help="Print only those nodes, as a host list for `sbatch --exclude`."
    )
    form.add_argument("--json", action="store_true", help="Print one line of JSON with all jobs and those nodes.")
    parser.epilog = "The exit code is 1 if a directory is unreadable or damaged. The other jobs are still listed."


def main(args: argparse.Namespace) -> int:
    """Print the jobs or their bad nodes. Returns 0, or 1 if the answer may be incomplete."""
    places = _with_moved(args.directories) or _default_places()
    found = list_jobs(places)
    jobs = [each.listed for each in found]
    nodes = bad_nodes([each.nodes for each in found], args.min_jobs, time.time())
    problems = [f"{job.run_dir}: {job.error}" for job in jobs if job.error]
    if args.json:
        # Unlike msgspec, `json` escapes terminal controls beyond ASCII, and accepts file names that are not UTF-8.
        print_lines([json.dumps(msgspec.to_builtins({"jobs": jobs, "bad_nodes": nodes}), separators=(",", ":"))])
    elif args.bad_nodes:
        print_lines([_host_list(nodes)])
        odd = (each.node for each in nodes if not is_plain_name(each.node))
        problems += (f"left out the node `{excerpt(node)}`, because a host list cannot hold that name" for node in odd)
    elif jobs:
        print_lines(_screen(jobs, nodes))
    if not jobs:
        where = ", ".join(str(each.absolute()) for each in args.directories or (RUNS, Path()))
        print_note("jobs", one_line(f"found no job in {where}"))
    for problem in problems:
        print_note("jobs", one_line(problem))
    return ExitCode.FAILED if problems else ExitCode.COMPLETED


def _with_moved(directories: list[Path]) -> list[Path]:
    """Add the places to which run directories were moved from a volume that cannot keep files private."""
    places: list[Path] = []
    for directory in directories:
        moved = list(moved_parents(directory))
        places += moved
        if os.path.exists(directory) or not moved:
            places.append(locate(directory))
    return places


def _default_places() -> list[Path]:
    """Return the places where the other commands find a job. An unreadable directory here need not be a job."""
    named = [Path(name) for name in (RUNS, os.environ.get("PERDURE_RUN_DIR")) if name and os.path.isdir(name)]
    named += moved_parents(RUNS, Path())
    try:
        return [*named, *filter(is_run_dir, (Path(), *sorted(Path().iterdir())))]
    except OSError:
        return [*named, Path()]  # which `list_jobs` reports


def _host_list(nodes: Sequence[BadNode]) -> str:
    return compress(each.node for each in nodes if is_plain_name(each.node))


def _screen(jobs: Sequence[ListedJob], nodes: Sequence[BadNode]) -> Iterator[str]:
    console = console_for(sys.stdout)
    headers = ("job", "health", "started", "time", "step", "goodput", "incidents", "run directory")
    yield from render(console, table(headers, map(_row, jobs)))
    if not nodes:
        return
    yield ""
    yield "bad nodes"
    for bad in nodes:
        for each in bad.evidence:
            # One whole line with a time zone, so that it can be sent to the site and found in the node's own logs.
            when = time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(each.at))
            yield f"{when}  job {_name(each.job)}: {_name(bad.node)} {one_line(each.text)}"
    if hosts := _host_list(nodes):
        yield ""
        yield f"to avoid them, pass to sbatch: --exclude={shlex.quote(hosts)}"


def _row(job: ListedJob) -> tuple[str, ...]:
    path = Path(job.run_dir)
    here = Path.cwd()
    run_dir = str(path.relative_to(here) if path.is_relative_to(here) else path)
    if job.health is None or job.began is None:
        return "-", "unreadable", "-", "-", "-", "-", "-", run_dir
    state = "stopped" if job.stopped_early else job.health.value
    return (
        _name(job.job or "-"),
        state + (f" ({job.exit_code})" if job.exit_code else ""),
        date_and_time(job.began)[5:16],
        duration(job.wall_s or 0.0),
        "unknown" if job.step is None else str(job.step),
        "unknown" if job.goodput is None else f"{job.goodput * 100:.1f} %",
        str(job.incident_count),
        run_dir,
    )


def _name(text: str) -> str:
    return shortened(one_line(text), NAME_WIDTH)
