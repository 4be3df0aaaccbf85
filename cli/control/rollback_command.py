"""`perdure rollback STEP`: abandons the steps after a checkpoint, and continues from it in the same allocation."""

import argparse
import re

from ...protocol.control.operator_request import Action
from ...protocol.host.text import excerpt
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "step",
        type=_step,
        metavar="STEP",
        help="The checkpoint's step, or its name such as iter_0001000. The present step is saved and kept first.",
    )
    live_job.add_arguments(parser)


def _step(text: str) -> int:
    if found := re.fullmatch(r"(?:iter_)?([0-9]{1,18})/?", text):
        return int(found[1])
    raise argparse.ArgumentTypeError(f"{excerpt(text)} is not a step: write for example 1000 or iter_0001000")


def main(args: argparse.Namespace) -> int:
    return live_job.request(args, Action.ROLLBACK, "the job has rolled back", step=args.step)
