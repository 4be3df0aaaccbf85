"""`perdure chaos PLAN.toml`: injects faults into a running job and reports the outcomes.

The plan is sent to the controller, which requires the job's keys. These are in the run directory, readable only by its
owner. Once the plan is accepted, this command only waits, and interrupting it does not cancel the plan.
"""

import argparse
import secrets
import sys
import time
from pathlib import Path

import msgspec
import trio

from ...controller.journal.journal import JournalError
from ...controller.log.logbook import STRUCTURED_NAME
from ...controller.story.chaos import format_outcomes, outcomes
from ...controller.story.story import find_journal, read_history
from ...protocol.config.documents import BadDocument, read_text
from ...protocol.control.chaos import ChaosPlan, PlannedFault
from ...protocol.exit_codes import ExitCode
from ...protocol.host.text import printable
from ..chaos_plan import BadPlan, read_plan
from . import live_job

POLL_S = 0.2
"""Seconds between polls of the job log. Shared file systems do not notify other nodes of changes."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "plan",
        type=Path,
        nargs="?",
        metavar="PLAN.toml",
        help="A file that lists the faults to inject. Without it, only report earlier injections.",
    )
    live_job.add_arguments(parser)
    parser.add_argument("--json", action="store_true", help="Print one line of JSON per fault's outcome.")


def main(args: argparse.Namespace) -> int:
    """Send a chaos plan to a running job and print each fault's outcome. Returns 0 if all were injected."""
    run_dir = live_job.locate(args)
    if run_dir is None:
        return int(ExitCode.USAGE)
    faults: tuple[PlannedFault, ...] = ()
    try:
        if args.plan is not None:
            faults = read_plan(read_text(args.plan, pipes=True), secrets.randbits(32))
            since = _size_of_log(run_dir) if isinstance(run_dir, Path) else 0
            trio.run(live_job.ask, run_dir, ChaosPlan(secrets.token_hex(8), faults))
            if isinstance(run_dir, Path):
                _follow(run_dir, since)
        if not isinstance(run_dir, Path):
            text = "for the outcomes, run `perdure chaos --run-dir DIR` on the controller's node"
            print(f"the controller has accepted the plan; {text}" if args.plan else text, file=sys.stderr)
            return int(ExitCode.COMPLETED if args.plan else ExitCode.USAGE)
        found = outcomes(read_history(find_journal(run_dir)))
    except (BadPlan, BadDocument, OSError) as error:
        print(printable(f"perdure chaos: {args.plan}: {error}"), file=sys.stderr)
        return int(ExitCode.USAGE)
    except (*live_job.UNREACHABLE, JournalError) as error:
        print(f"perdure chaos: {error}", file=sys.stderr)
        return int(ExitCode.FAILED)
    for line in map(_encode, found) if args.json else format_outcomes(found):
        print(line)
    injected = sum(not outcome.missed for outcome in found)
    return int(ExitCode.COMPLETED if injected >= len(faults) else ExitCode.FAILED)


def _encode(outcome: object) -> str:
    return msgspec.json.encode(outcome).decode()


def _size_of_log(run_dir: Path) -> int:
    path = run_dir / STRUCTURED_NAME
    return path.stat().st_size if path.exists() else 0


def _follow(run_dir: Path, since: int) -> None:
    """Print fault injection events from the job's log until the chaos plan or the job ends."""
    rest = b""
    while True:
        with open(run_dir / STRUCTURED_NAME, "rb") as file:
            file.seek(since)
            new = file.read()
        since += len(new)
        *lines, rest = (rest + new).split(b"\n")
        for line in map(msgspec.json.decode, lines):
            if line["event"] in ("chaos", "chaos_plan"):
                print(line["text"], file=sys.stderr)
            elif line["event"] in ("chaos_over", "ended"):
                return
        time.sleep(POLL_S)
