"""`perdure reload [JOB] [-- ARGUMENT ...]`: continues a job in new processes, which load the present code.

Without arguments, the job also takes the edits of its settings files (`launch/settings_edits.py`). With arguments it
does not, because those are a way to change one job while its files are edited for another.
"""

import argparse
import os
from pathlib import Path

from ...protocol.config.knobs import Value
from ...protocol.control.operator_request import Action
from ...protocol.host.directory_trial import within
from ...protocol.host.text import excerpt
from ..launch import settings_edits
from ..options import Parser
from ..printing import CommandError, UsageError, print_note
from . import live_job

READ_S = 60.0
"""How long the job's settings files may take to respond."""


def add_arguments(parser: Parser) -> None:
    live_job.add_restart_arguments(parser)
    parser.usage = "perdure reload [options] [RUN_DIR] [-- ARGUMENT ...]"
    parser.takes_arguments = True
    parser.epilog = (
        "Each ARGUMENT is appended to the script's arguments, also in later restarts and requeues. Without any, the "
        "job takes the edits of its settings file instead. The command returns when the job has finished a step. If "
        "the new code fails before that, the job goes back to its earlier code, and the command fails with the error."
    )


def main(args: argparse.Namespace) -> int:
    _check_words(args)
    where = live_job.locate(args)
    values: dict[str, Value] = {}
    if isinstance(where, Path):
        values = _edits_to_take(where, takes_none=bool(args.arguments))
    else:
        print_note("reload", "the job keeps its settings, because only its run directory names its settings file")
    done = "the job has reloaded" if args.waits else "the job is reloading"
    return live_job.request(args, Action.RELOAD, done, arguments=tuple(args.arguments), values=values)


def _check_words(args: argparse.Namespace) -> None:
    """Raise UsageError for an argument that is not behind `--`, or that no message can carry."""
    job = args.named_job or ""
    if "=" in job and not os.path.exists(job) and "/" not in job.partition("=")[0]:
        raise UsageError(f"{excerpt(job)} is no job: to append it to the script's arguments, write `--` before it")
    for word in args.arguments:
        try:
            word.encode()
        except UnicodeEncodeError:
            raise UsageError(f"the argument {excerpt(word)} must be UTF-8 text: retype it") from None


def _edits_to_take(run_dir: Path, *, takes_none: bool) -> dict[str, Value]:
    """Print what becomes of each edit of the job's settings files, and return the new values. Raises CommandError."""
    late = CommandError(f"the job's settings files have not responded for {READ_S:g} s: try again later")
    result = within(READ_S, lambda: settings_edits.review(run_dir, os.environ, applies=not takes_none), late)
    if isinstance(result, CommandError):
        raise result
    if result.error is not None and not takes_none:
        raise result.error
    for line in result.ignored:
        print_note("reload", line)
    if result.taken:
        print_note("reload", f"taking {settings_edits.describe(result.taken)}")
    return {edit.name: edit.value for edit in result.taken}
