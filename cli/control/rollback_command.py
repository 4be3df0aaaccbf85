"""`perdure rollback STEP`: abandons the steps after a checkpoint, with or without a running job."""

import argparse
import re
from contextlib import suppress

from ...checkpoint_io.format.sidecar import BadFormat
from ...checkpoint_io.storage.location import Location
from ...protocol.control.operator_request import Action
from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import excerpt, printable, shell_word
from ...protocol.skips import SkipRange, merged
from .. import job_selection
from ..checkpoints.checkpoints_command import byte_progress, existing, location, settings_of_job
from ..checkpoints.pruning import describe_abandoned
from ..checkpoints.rolling_back import roll_back
from ..printing import CommandError, UsageError
from . import live_job


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "step",
        type=_step,
        metavar="STEP",
        help="The checkpoint's step, or its name such as iter_0001000. The present step is saved and kept first.",
    )
    parser.add_argument(
        "--save",
        metavar="DIR",
        help="Roll back the training in this directory or URL, which no job may own. Its newest checkpoint is kept, "
        "and its next job follows the rollback.",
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
    save = _roll_back_job(args, ranges) if args.save is None else _roll_back_directory(args, ranges)
    with suppress(CommandError, BadFormat, OSError):  # the job's directory may not be mounted on this host
        if save is not None and (line := describe_abandoned(save)):
            print(printable(line))
    return ExitCode.COMPLETED


def _roll_back_directory(args: argparse.Namespace, ranges: tuple[SkipRange, ...]) -> Location:
    if job := job_selection.given_name(args) or args.controller:
        raise UsageError(f"both the job {job} and --save {args.save} are given; leave out one")
    save = location(args.save)
    try:
        existing(save, named=True)
        with byte_progress() as bar:
            outcome = roll_back(save, args.step, ranges, bar.update)
    except (BadFormat, OSError) as error:
        raise CommandError(f"{error}; nothing is abandoned") from None
    print(printable(outcome))
    return save


def _roll_back_job(args: argparse.Namespace, ranges: tuple[SkipRange, ...]) -> Location | None:
    """Return the job's `save`, if its run directory names one."""
    try:
        live_job.request(args, Action.ROLLBACK, "the job has rolled back", step=args.step, skip_ranges=ranges)
    except live_job.NotAccepted as error:
        save = _save_of_job(args)
        run_dir = job_selection.find_controlled_job(args)
        if save is None or run_dir is None or not (run_dir / "verdict.json").exists():
            raise
        raise CommandError(f"{error}. Without a job, pass --save {shell_word(str(save))} in its place") from None
    return _save_of_job(args)


def _save_of_job(args: argparse.Namespace) -> Location | None:
    try:
        save, _, _ = settings_of_job(args)
        return None if save is None else location(save)
    except (CommandError, OSError):
        return None
