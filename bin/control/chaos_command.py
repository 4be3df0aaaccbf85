"""`perdure chaos PLAN.toml`: breaks a running job on purpose, and tells what came of it.

The plan goes to the job's controller, which accepts it only from somebody who has the job's keys; these are in its run
directory, readable for its owner alone. From then on the job has it, and this command only waits: it may be ended.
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
from ...controller.story.chaos import outcomes, tell_outcomes
from ...controller.story.story import find_journal, read_story
from ...protocol.control.chaos import ChaosPlan, PlannedFault
from ...protocol.exit_codes import ExitCode
from ..chaos_plan import BadPlan, read_plan
from . import live_job

LOOK_S = 0.2
"""The pause between two looks at the job's log: no file system tells other machines of a change."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "plan", type=Path, nargs="?", metavar="PLAN.toml", help="what to break; without it only the report is printed"
    )
    live_job.add_arguments(parser)
    parser.add_argument("--json", action="store_true", help="the report as one JSON object a line for each fault")


def main(args: argparse.Namespace) -> int:
    """Have the plan carried out and print the report. Returns 0 if every fault of it has struck."""
    run_dir = live_job.run_dir_of(args)
    if run_dir is None:
        return int(ExitCode.USAGE)
    faults: tuple[PlannedFault, ...] = ()
    try:
        if args.plan is not None:
            faults = read_plan(args.plan.read_text(encoding="utf-8"), secrets.randbits(32))
            since = _size_of_log(run_dir)
            trio.run(live_job.ask, run_dir, ChaosPlan(secrets.token_hex(8), faults))
            _follow(run_dir, since)
        found = outcomes(read_story(find_journal(run_dir)))
    except (BadPlan, OSError, UnicodeDecodeError) as error:
        print(f"perdure chaos: {args.plan}: {error}", file=sys.stderr)
        return int(ExitCode.USAGE)
    except (*live_job.UNREACHABLE, JournalError) as error:
        print(f"perdure chaos: {error}", file=sys.stderr)
        return int(ExitCode.FAILED)
    for line in map(_encode, found) if args.json else tell_outcomes(found):
        print(line)
    struck = sum(not outcome.missed for outcome in found)
    return int(ExitCode.COMPLETED if struck >= len(faults) else ExitCode.FAILED)


def _encode(outcome: object) -> str:
    return msgspec.json.encode(outcome).decode()


def _size_of_log(run_dir: Path) -> int:
    path = run_dir / STRUCTURED_NAME
    return path.stat().st_size if path.exists() else 0


def _follow(run_dir: Path, since: int) -> None:
    """Show what is done to the job, until the plan is over, or the job."""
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
        time.sleep(LOOK_S)
