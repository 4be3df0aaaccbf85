"""`perdure rollback STEP`: abandons the steps after a checkpoint, and continues from it in the same allocation."""

import argparse
import re

from ...protocol.control.operator_request import Action
from ...protocol.host.text import excerpt
from ...protocol.skips import SkipRange, merged
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "step",
        type=_step,
        metavar="STEP",
        help="The checkpoint's step, or its name such as iter_0001000. The present step is saved and kept first.",
    )
    parser.add_argument(
        "--skip",
        type=_range,
        action="append",
        default=[],
        metavar="A-B",
        help="Leave out the batches of steps A to B of a Megatron training, also in its later jobs. Can be repeated. "
        "Replaces the ranges that were given before, as far as they lie after STEP.",
    )
    live_job.add_arguments(parser)


def _step(text: str) -> int:
    if found := re.fullmatch(r"(?:iter_)?([0-9]{1,18})/?", text):
        return int(found[1])
    raise argparse.ArgumentTypeError(f"{excerpt(text)} is not a step: write for example 1000 or iter_0001000")


def _range(text: str) -> SkipRange:
    found = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{excerpt(text)} is not a range of steps: write for example 1001-1200")
    first = int(found[1])
    last = int(found[2] or first)
    if last < first:
        raise argparse.ArgumentTypeError(f"{text} ends before it begins: write the lower step first")
    return SkipRange(first, last)


def main(args: argparse.Namespace) -> int:
    ranges = merged(args.skip)
    return live_job.request(args, Action.ROLLBACK, "the job has rolled back", step=args.step, skip_ranges=ranges)
