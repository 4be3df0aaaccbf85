"""`perdure stop`: makes all ranks save a checkpoint of the same step, then ends the job.

The command returns once the job has given up `save` and its run directory.
"""

import argparse
import os

from ...protocol.control.operator_request import Action
from ...protocol.exit_codes import ExitCode
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--requeue", action="store_true", help="End the job with exit code 75 instead of 143, so that it is requeued."
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="End the job even if its checkpoint fails. The unsaved steps are then lost.",
    )
    live_job.add_restart_arguments(parser)


def main(args: argparse.Namespace) -> int:
    code = ExitCode.REQUEUE if args.requeue else ExitCode.TERMINATED
    if "PERDURE_SLOT" in os.environ:  # a rank that waits for this command cannot save meanwhile
        args.waits = False
    done = "the job will stop, after a final checkpoint if checkpoints are enabled"
    return live_job.request(args, Action.STOP, done, code=code, forces=args.force)
