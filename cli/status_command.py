"""`perdure status [RUN_DIR]`: shows on one screen whether a job is healthy. It only reads the run directory."""

import argparse
import sys
import time
from collections.abc import Iterator

import msgspec
from rich.live import Live

from ..controller.history.reader import HistoryReader
from ..controller.history.records import HistoryError
from ..controller.model.build import build_model
from ..controller.model.types import JobModel
from ..controller.views.status import status_record, status_screen
from ..controller.views.terminal import console_for, render
from ..protocol.exit_codes import ExitCode
from .job_selection import add_job_arguments, find_viewed_job
from .printing import CommandError, print_lines

REFRESH_S = 2.0
UNREADABLE = 3
"""The exit code if no job's history can be read. 0, 1 and 2 are the job's severity, as for a Nagios check."""
RETRY_S = 10.0
"""How long `--watch` retries a history that has become unreadable, as it does while an attempt is archived."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser, may_guess=True)
    parser.add_argument("--watch", action="store_true", help="Refresh every 2 s until the job has ended.")
    parser.add_argument("--json", action="store_true", help="Print one line of JSON; with --watch, one per refresh.")
    parser.epilog = (
        "The exit code is 0 if the job is starting, running, healthy or finishing, or has ended with code 0; "
        "1 if it is degraded, recovering or stopped with another code; 2 if it is stalled, unresponsive or failed; "
        "and 3 if no job's history can be read."
    )


def main(args: argparse.Namespace) -> int:
    """Print the job's status, and return the severity of its health, or UNREADABLE."""
    console = console_for(sys.stdout)
    code = UNREADABLE
    try:
        models = _models(HistoryReader(find_viewed_job(args), keeps_victims=False), is_watching=args.watch)
        if args.watch and console.is_terminal and not args.json:
            with Live(console=console, auto_refresh=False) as screen:
                for model in models:
                    screen.update(status_screen(model), refresh=True)
                    code = model.severity
            return code
        for model in models:
            code = model.severity
            if args.json:
                lines = [msgspec.json.encode(status_record(model)).decode()]
            else:
                lines = render(console, status_screen(model)) + [""] * args.watch
            if not print_lines(lines):
                break
    except HistoryError as error:
        raise CommandError(error, UNREADABLE) from None
    return code


def _models(reader: HistoryReader, *, is_watching: bool) -> Iterator[JobModel]:
    """Yield the job's model, and with `is_watching` a new one at each refresh until no further attempt is expected."""
    model = build_model(reader.read(), time.time())
    read_at = time.monotonic()
    yield model
    while is_watching and (model.end is None or model.end.code == ExitCode.REQUEUE):
        time.sleep(REFRESH_S)
        try:
            model, read_at = build_model(reader.read(), time.time()), time.monotonic()
        except HistoryError:
            if time.monotonic() - read_at > RETRY_S:
                raise
        else:
            yield model
