"""`perdure stop`: all ranks of a running job save the same step and leave, and the job ends."""

import argparse

from ...protocol.control.operator_request import Action
from ...protocol.exit_codes import ExitCode
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--requeue", action="store_true", help="with exit code 75, by which the job is queued again (default: 143)"
    )
    live_job.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    code = ExitCode.REQUEUE if args.requeue else ExitCode.TERMINATED
    return live_job.request(args, Action.STOP, "the job ends, after a last save if it keeps checkpoints", code=code)
