"""`perdure stacks`: shows where all ranks of a running job are now, grouped by equal stacks."""

import argparse
import json
import sys

import msgspec
import trio

from ...controller.views.stacks import stack_lines
from ...protocol.control.operator_request import Action
from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import printable
from ...protocol.reports.stacks import StackReport
from ..printing import print_lines
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    live_job.add_arguments(parser)
    parser.add_argument(
        "--all-threads", action="store_true", help="Show and compare all threads, not only the main one."
    )
    parser.add_argument("--all-frames", action="store_true", help="Also show perdure's own frames in stacks.")
    parser.add_argument("--json", action="store_true", help="Print one line of JSON, with all frames.")


def main(args: argparse.Namespace) -> int:
    where = live_job.locate(args)
    if where is None:
        return int(ExitCode.USAGE)
    request = live_job.new_request(Action.STACKS, all_threads=args.all_threads)
    try:
        report = msgspec.json.decode(trio.run(live_job.ask, where, request), type=StackReport)
    except live_job.UNREACHABLE as error:
        return _fail(str(error))
    if args.json:
        print_lines([json.dumps(msgspec.to_builtins(report))])  # unlike msgspec, it escapes all control characters
    elif report.count:
        print_lines(stack_lines(report, all_frames=args.all_frames))
    if not any(group.threads for group in report.groups):
        return _fail("no stack could be read" if report.count else "the job has no process now; see `perdure status`")
    return int(ExitCode.COMPLETED)


def _fail(why: str) -> int:
    print(printable(f"perdure stacks: {why}"), file=sys.stderr)
    return int(ExitCode.FAILED)
