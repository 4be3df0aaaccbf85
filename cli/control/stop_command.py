"""`perdure stop`: makes all ranks save a checkpoint of the same step, then ends the job."""

import argparse

from ...protocol.control.operator_request import Action
from ...protocol.exit_codes import ExitCode
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--requeue", action="store_true", help="End the job with exit code 75 instead of 143, so that it is requeued."
    )
    live_job.add_arguments(parser)


def main(args: argparse.Namespace) -> int:
    code = ExitCode.REQUEUE if args.requeue else ExitCode.TERMINATED
    return live_job.request(
        args, Action.STOP, "the job will stop, after a final checkpoint if checkpoints are enabled", code=code
    )
