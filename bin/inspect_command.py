"""`perdure inspect JOURNAL`: prints the history of a running or finished job."""

import argparse
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from ..controller.journal.journal import JournalError
from ..controller.story.json_lines import encode_round
from ..controller.story.story import JobHistory, RoundHistory, find_journal, read_history
from ..controller.story.text import format_history, format_round
from ..protocol.exit_codes import ExitCode


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "journal", type=Path, metavar="JOURNAL", help="A journal file, a run directory, or its attempt-N directory."
    )
    parser.add_argument("--round", type=int, metavar="N", help="Show only round N of the job, in full detail.")
    parser.add_argument("--json", action="store_true", help="Print one line of JSON per round.")


def main(args: argparse.Namespace) -> int:
    """Print a job's history of rounds, faults and recoveries. Returns 0, or 1 if the journal is missing or damaged."""
    try:
        story = read_history(find_journal(args.journal))
        lines = _lines(story, args)
    except (JournalError, LookupError) as error:
        print(f"perdure inspect: {error.args[0]}", file=sys.stderr)
        return int(ExitCode.FAILED)
    try:
        for line in lines:
            print(line)
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader, such as `head`, has exited. Redirect stdout so that Python's final flush does not fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if story.trouble:
        print(f"perdure inspect: {story.trouble}; the history above ends at that point", file=sys.stderr)
        return int(ExitCode.FAILED)
    return int(ExitCode.COMPLETED)


def _lines(story: JobHistory, args: argparse.Namespace) -> Iterator[str]:
    chapters = _selected_rounds(story, args.round)
    if args.json:
        return (encode_round(story, chapter).decode() for chapter in chapters)
    return format_history(story) if args.round is None else format_round(story, chapters[0])


def _selected_rounds(story: JobHistory, number: int | None) -> list[RoundHistory]:
    """Return the history of round `number`; for None, of all rounds, or of the startup if no round has begun."""
    if number is None:
        return story.rounds or story.chapters
    chapter = story.chapter(number)
    if chapter is not None:
        return [chapter]
    known = f"rounds 0 to {len(story.rounds) - 1}" if story.rounds else "no round"
    raise LookupError(f"there is no round {number} in {story.path}; the journal has {known}")
