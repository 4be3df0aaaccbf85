"""`perdure report [RUN_DIR]`: writes one self-contained HTML file about a running or finished job."""

import argparse
import re
import time
from pathlib import Path

from perdure import __version__

from ..controller.history.reader import HistoryReader
from ..controller.history.records import HistoryError
from ..controller.log.lines import one_line
from ..controller.model.build import build_model
from ..controller.report.page import render_page
from ..controller.report.trace import encode_trace
from ..protocol.exit_codes import ExitCode
from .job_selection import add_job_arguments, find_viewed_job, given_name, is_job
from .printing import CommandError, print_lines


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser, may_guess=True)
    parser.add_argument(
        "-o", "--output", type=Path, metavar="FILE", help="Write the report to FILE. (default: perdure-JOB.html)"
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
    model = build_model(attempts, time.time())
    name = "perdure-" + re.sub(r"[^\w.-]", "_", model.job, flags=re.ASCII)[:100] + ".html"
    page = args.output / name if args.output and args.output.is_dir() else args.output or Path(name)
    files = {page: render_page(model, __version__, all_frames=args.all_frames).encode()}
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
