"""`perdure report [RUN_DIR]`: writes one self-contained HTML file about a job, or about its whole training."""

import argparse
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path

from perdure import __version__

from ..controller.history.attempt import AttemptHistory
from ..controller.history.reader import HistoryReader
from ..controller.history.records import HistoryError
from ..controller.log.lines import one_line
from ..controller.model.build import build_model
from ..controller.model.lineage import group_by_training
from ..controller.model.training import Training
from ..controller.report.page import render_page, render_training_page
from ..controller.report.trace import encode_trace
from ..protocol.exit_codes import ExitCode
from .job_list import default_places, list_jobs, with_moved
from .job_selection import add_job_arguments, find_viewed_job, given_name, is_job
from .printing import CommandError, print_lines, print_note


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser, may_guess=True)
    parser.add_argument(
        "-o",
        "--output",
        type=Path,
        metavar="FILE",
        help="Write the report to FILE. (default: perdure-JOB.html, or perdure-JOB-training.html)",
    )
    parser.add_argument(
        "--training",
        action="store_true",
        help="Show the job's whole training, with its losses by week. Its other jobs are those beside the run "
        "directory, and those that `perdure jobs` finds.",
    )
    parser.add_argument(
        "--jobs-in",
        type=Path,
        action="append",
        default=[],
        metavar="DIR",
        help="Also look for the training's jobs in DIR. This implies --training, and can be repeated.",
    )
    parser.add_argument(
        "--trace",
        nargs="?",
        const="",
        metavar="FILE",
        help="Also write a trace that Perfetto opens. (default FILE: the report's name, ending in .trace.json)",
    )
    parser.add_argument("--all-frames", action="store_true", help="Also show perdure's own frames in stacks.")


def main(args: argparse.Namespace) -> int:
    """Write the report and print its path. Returns 0, or 1 if the history is missing or damaged or a write fails."""
    if args.trace and not given_name(args) and is_job(args.trace):
        # `--trace RUN_DIR`
        args.named_job = args.trace
        args.trace = ""
    try:
        attempts = HistoryReader(find_viewed_job(args), keeps_victims=False).read()
    except HistoryError as error:
        raise CommandError(error) from None
    name = "perdure-" + re.sub(r"[^\w.-]", "_", attempts[-1].header.job, flags=re.ASCII)[:100]
    now = time.time()
    if args.training or args.jobs_in:
        training = _training_of(attempts, args.jobs_in)
        attempts = training.attempts
        model = training.model(now)
        html = render_training_page(training, model, __version__, all_frames=args.all_frames)
        name += "-training.html"
    else:
        model = build_model(attempts, now)
        html = render_page(model, __version__, all_frames=args.all_frames)
        name += ".html"
    page = args.output / name if args.output and args.output.is_dir() else args.output or Path(name)
    files = {page: html.encode()}
    if args.trace is not None:
        trace = Path(args.trace) if args.trace else page.with_suffix(".trace.json")
        if trace.resolve() == page.resolve():
            raise CommandError(f"the report and the trace cannot both be {page}; give --trace another file")
        files[trace] = encode_trace(model)
    for path, content in files.items():
        try:
            path.write_bytes(content)
        except OSError as error:
            raise CommandError(
                f"cannot write {path}: {error.strerror}; choose another file with --output or --trace"
            ) from None
    print_lines(one_line(str(path.absolute())) for path in files if path.is_file() and not path.is_relative_to("/dev"))
    for attempt in attempts:
        if attempt.damage:
            raise CommandError(f"{attempt.damage}; the report is incomplete")
    return ExitCode.COMPLETED


def _training_of(attempts: Sequence[AttemptHistory], directories: list[Path]) -> Training:
    """Return the training of the job with these attempts. For an evaluation, that is the training in its `save`."""
    last = attempts[-1]
    run_dir = Path(os.path.realpath(last.run_dir))
    places = [run_dir, *with_moved(directories), run_dir.parent, *default_places()]
    found = list_jobs(places)
    for job in found:
        if job.listed.error and not job.attempts:
            print_note("report", one_line(f"left out {job.listed.run_dir}: {job.listed.error}"))
    groups = group_by_training([job.attempts for job in found])
    earlier = [(each, group) for group in groups for each in group if each.began <= last.began]
    own = [(each, group) for each, group in earlier if each.run_dir == run_dir]
    save = last.training.save
    fitting = own or [(each, group) for each, group in earlier if save and each.training.save == save]
    if not fitting:
        raise CommandError(
            f"job {last.header.job} has run no step, and continues no training in {run_dir.parent}; "
            "leave out --training, or name the directory of the other jobs with --jobs-in"
        )
    _, group = max(fitting, key=lambda pair: pair[0].began)
    return Training(group)
