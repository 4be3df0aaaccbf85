"""What the commands that show a job share: finding its run directory, and printing to a reader that may exit."""

import argparse
import os
import sys
from collections.abc import Iterable
from pathlib import Path

from ..controller.history.reader import newest_run_dir
from ..controller.history.records import HistoryError
from .launch.launch_registry import resolve_element, sibling_directories

RUNS = Path("perdure-runs")


def add_job_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "run_dir",
        type=Path,
        nargs="?",
        metavar="RUN_DIR",
        help="A run directory, its attempt-N directory or journal, or a job ID. (default: PERDURE_RUN_DIR, the job "
        "of PERDURE_JOB or SLURM_JOB_ID, or else the newest job under the working directory)",
    )
    parser.add_argument(
        "--run-dir", "--job", dest="named", type=Path, metavar="RUN_DIR", help="The same, as an option."
    )


def find_viewed_job(args: argparse.Namespace) -> Path:
    """Return the run directory that `args` or the environment name, or else the newest. Raises HistoryError."""
    run_dir, *others = sibling_directories(_choose_run_dir(args))
    if others:
        print(f"perdure {args.command}: the allocation also has {', '.join(map(str, others))}", file=sys.stderr)
    return run_dir


def _choose_run_dir(args: argparse.Namespace) -> Path:
    given: Path | None = args.run_dir or args.named
    if given is not None:
        return by_id if not os.path.exists(given) and os.path.isdir(by_id := resolve_element(RUNS / given)) else given
    if named := os.environ.get("PERDURE_RUN_DIR"):
        return Path(named)
    job = os.environ.get("PERDURE_JOB") or os.environ.get("SLURM_JOB_ID")
    if job and os.path.isdir(RUNS / job):
        return RUNS / job
    newest = Path() if os.path.exists("endpoint.json") else newest_run_dir(RUNS, Path())
    if newest is None:
        raise HistoryError(f"found no job in {RUNS.absolute()} or {Path.cwd()}; give the path of a run directory")
    return newest


def print_lines(lines: Iterable[str]) -> bool:
    """Print `lines`, and return False if the reader, such as `head`, has exited."""
    try:
        for line in lines:
            print(line)
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or Python's final flush would fail
        return False
    return True
