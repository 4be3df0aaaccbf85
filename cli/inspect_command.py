"""`perdure inspect [RUN_DIR]`: prints the history of a running or finished job, starting with a summary."""

import argparse
import gc
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from ..controller.history.attempt import AttemptHistory, RoundHistory
from ..controller.history.reader import HistoryReader
from ..controller.history.records import HistoryError
from ..controller.model.build import attempts_of_job, build_model
from ..controller.model.types import JobModel
from ..controller.views.details import format_history, format_round, wrapped
from ..controller.views.json_lines import encode_round
from ..controller.views.summary import summary
from ..controller.views.terminal import console_for, render
from ..controller.views.wrapping import screen_width, wrap
from ..protocol.exit_codes import ExitCode
from ..protocol.host.host_lists import compress, is_plain_name
from ..protocol.host.text import shell_word
from .job_selection import add_job_arguments, find_viewed_job
from .printing import CommandError, print_lines


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser, may_guess=True)
    parser.add_argument("--details", action="store_true", help="After the summary, show every round of every attempt.")
    parser.add_argument("--round", type=int, metavar="N", help="Show only round N of the job, in full detail.")
    parser.add_argument("--attempt", type=int, metavar="N", help="Show the job as of attempt N. (default: the last)")
    parser.add_argument("--all-frames", action="store_true", help="Also show perdure's own frames in stacks.")
    parser.add_argument("--json", action="store_true", help="Print one line of JSON per round of the attempt.")


def main(args: argparse.Namespace) -> int:
    """Print a job's incidents, goodput and rounds. Returns 0, or 1 if its history is missing or damaged."""
    gc.disable()  # a long history is millions of objects, and none of them is garbage
    shows_rounds = args.details or args.all_frames or args.json or args.round is not None
    try:
        reader = HistoryReader(find_viewed_job(args), keeps_victims=shows_rounds)
        attempts = attempts_of_job(_until_attempt(reader.read(), args.attempt))
        rounds = _selected_rounds(attempts[-1], args.round)
    except HistoryError as error:
        raise CommandError(error) from None
    finally:
        gc.enable()
    history = attempts[-1]
    if args.json:
        incidents = build_model(attempts, time.time()).incidents
        by_round = {each.round: each for each in incidents if each.attempt == history.header.attempt}
        print_lines(encode_round(history, round, by_round.get(round.index)).decode() for round in rounds)
    elif args.round is not None:
        print_lines(wrapped(format_round(history, rounds[0], all_frames=args.all_frames), screen_width()))
    else:
        print_lines(_summary(list(attempts), args, reader.path))
    for attempt in attempts:
        if attempt.damage:
            raise CommandError(f"{attempt.damage}; the history above is incomplete")
    return ExitCode.COMPLETED


def _summary(attempts: list[AttemptHistory], args: argparse.Namespace, path: Path) -> Iterator[str]:
    has_details = args.details or args.all_frames
    model = build_model(attempts, time.time())
    console = console_for(sys.stdout)
    console.width = width = screen_width()
    yield from render(console, summary(model, is_complete=has_details))
    if advice := node_advice(model, attempts[-1], path):
        yield from ("", *wrap(advice, width))
    for attempt in attempts if has_details else ():
        yield ""
        yield from wrapped(format_history(attempt, all_frames=args.all_frames), width)
    if not has_details:
        yield ""
        attempt = "" if args.attempt is None else f" --attempt {args.attempt}"
        command = f"perdure inspect {shell_word(str(path.absolute()))}{attempt} --details"
        yield from wrap(f"for the stacks and events of all rounds (--round N shows one): {command}", width)


def _until_attempt(attempts: list[AttemptHistory], number: int | None) -> list[AttemptHistory]:
    numbers = [attempt.header.attempt for attempt in attempts]
    if number is not None and number not in numbers:
        raise HistoryError(f"there is no attempt {number}; the history has attempts {', '.join(map(str, numbers))}")
    return attempts if number is None else attempts[: numbers.index(number) + 1]


def _selected_rounds(history: AttemptHistory, number: int | None) -> list[RoundHistory]:
    """Return the history of round `number`; for None, of all rounds, or of the startup if no round has begun."""
    if number is None:
        return history.rounds or [history.forming]
    if (round := history.round(number)) is not None:
        return [round]
    known = f"rounds {history.rounds[0].index} to {history.rounds[-1].index}" if history.rounds else "no round"
    raise HistoryError(f"there is no round {number} in {history.path}; the history has {known}")


def node_advice(model: JobModel, attempt: AttemptHistory, run_dir: Path) -> str:
    """Return a line that ends with a command or option to paste, or an empty string if no node is to be removed.

    A running job can drain only the nodes that it still has, and not all of them.
    """
    nodes = set(filter(is_plain_name, attempt.avoided_nodes))
    if model.end is not None:
        return f"to avoid bad nodes, pass to sbatch: --exclude={shell_word(compress(nodes))}" if nodes else ""
    agents = attempt.agents(attempt.latest)
    present = {name if name in nodes else name.rpartition(".")[0] or name for name in agents}
    if not nodes & present or (present <= nodes and not model.spares):
        return ""
    command = f"perdure drain {shell_word(compress(nodes & present))} --run-dir {shell_word(str(run_dir.absolute()))}"
    if not model.spares:
        return f"to continue without bad nodes, once a spare has joined or if the job may shrink: {command}"
    return f"to continue without bad nodes: {command}"
