"""`perdure jobs [DIR ...]`: lists jobs by training, with what each training has lost, and the bad nodes."""

import argparse
import json
import math
import shlex
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from ..controller.log.lines import one_line
from ..controller.model.account import Account, total_of
from ..controller.model.build import build_model
from ..controller.model.lineage import group_by_training
from ..controller.model.training import Training
from ..controller.views import accounts
from ..controller.views.terminal import console_for, literal, render, table, unwrapped
from ..controller.views.words import date_and_time, duration
from ..protocol.exit_codes import ExitCode
from ..protocol.host.host_lists import compress, is_plain_name
from ..protocol.host.text import excerpt, shortened
from .job_list import FoundJob, ListedJob, default_places, list_jobs, listed_job, with_moved
from .job_selection import RUNS
from .node_list import BadNode, bad_nodes
from .options import positive_integer
from .printing import print_lines, print_note
from .times import past_time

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
        "--since",
        type=past_time,
        metavar="TIME",
        help="Count only the time since then, such as 7d, 2w, monday, 2027-01-04 or '2027-01-04 09:00'. This does not "
        "affect the bad nodes. (default: all time)",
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
    form.add_argument("--json", action="store_true", help="Print one line of JSON with the jobs, trainings and nodes.")
    parser.epilog = "The exit code is 1 if a directory is unreadable or damaged. The other jobs are still listed."


def main(args: argparse.Namespace) -> int:
    """Print the jobs or their bad nodes. Returns 0, or 1 if the answer may be incomplete."""
    found = list_jobs(with_moved(args.directories) or default_places())
    nodes = bad_nodes([each.nodes for each in found], args.min_jobs, time.time())
    problems = [f"{each.listed.run_dir}: {each.listed.error}" for each in found if each.listed.error]
    if args.bad_nodes:
        print_lines([_host_list(nodes)])
        odd = (each.node for each in nodes if not is_plain_name(each.node))
        problems += (f"left out the node `{excerpt(node)}`, because a host list cannot hold that name" for node in odd)
    else:
        _print_all(found, nodes, args.since, as_json=args.json)
    if not found:
        where = ", ".join(str(each.absolute()) for each in args.directories or (RUNS, Path()))
        print_note("jobs", one_line(f"found no job in {where}"))
    for problem in problems:
        print_note("jobs", one_line(problem))
    return ExitCode.FAILED if problems else ExitCode.COMPLETED


def _print_all(found: Sequence[FoundJob], nodes: Sequence[BadNode], since: float | None, *, as_json: bool) -> None:
    groups = group_by_training([each.attempts for each in found])
    trainings = [Training(attempts) for attempts in groups if since is None or attempts[-1].alive_at >= since]
    total = total_of([training.account(since) for training in trainings])
    recent = [each for each in found if since is None or _last_seen(each) >= since]
    if as_json:
        facts = {
            "jobs": [each.listed for each in recent],
            "bad_nodes": nodes,
            "since": since,
            "trainings": [accounts.training_facts(training, since) for training in trainings],
            "total": accounts.facts(total),
        }
        # Unlike msgspec, `json` escapes terminal controls beyond ASCII, and accepts file names that are not UTF-8.
        print_lines([json.dumps(msgspec.to_builtins(facts), separators=(",", ":"))])
        return
    lines = [*_screen(recent, trainings, total, since), *_bad_node_lines(nodes)]
    print_lines(lines if nodes else lines[:-1])
    if since is not None and found and not recent:
        print_note("jobs", f"no job has run since {date_and_time(since)[:16]}")


def _last_seen(job: FoundJob) -> float:
    """Return the job's last sign of life. An unreadable job may have run at any time."""
    if job.attempts:
        return job.attempts[-1].alive_at
    return job.listed.began or math.inf


def _host_list(nodes: Sequence[BadNode]) -> str:
    return compress(each.node for each in nodes if is_plain_name(each.node))


def _screen(
    found: Sequence[FoundJob], trainings: Sequence[Training], total: Account, since: float | None
) -> Iterator[str]:
    """Yield each training with its jobs and its account, then the other jobs, and the total."""
    console = console_for(sys.stdout)
    headers = ("job", "health", "started", "time", "step", "goodput", "incidents", "run directory")
    by_last_attempt = {each.attempts[-1]: each.listed for each in found if each.attempts}
    shown: set[str] = set()
    period = "" if since is None else f" since {date_and_time(since)[:16]}"
    for training in trainings:
        jobs = [
            # A run directory that was used again describes its latest training.
            by_last_attempt.get(job.attempts[-1]) or listed_job(job.run_dir, build_model(job.attempts, time.time()))
            for job in training.jobs
            if since is None or job.until >= since
        ]
        shown.update(job.run_dir for job in jobs)
        yield from render(console, unwrapped(accounts.title(training), "bold"))
        yield from render(console, table(headers, map(_row, jobs)))
        yield from render(console, accounts.summary(f"this training{period}", training.account(since)))
        yield ""
    if others := [each.listed for each in found if each.listed.run_dir not in shown]:
        yield from render(console, literal("jobs that belong to no training", "bold"))
        yield from render(console, table(headers, map(_row, others)))
        yield ""
    if len(trainings) > 1:
        yield from render(console, accounts.summary(f"all {len(trainings)} trainings{period}", total))
        yield ""


def _bad_node_lines(nodes: Sequence[BadNode]) -> Iterator[str]:
    if not nodes:
        return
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
