"""The `perdure` command, which dispatches to a subcommand.

A subcommand is a module `<name>_command.py` with `add_arguments(parser)` and `main(args) -> exit code`. Only the
requested module is imported, so that `perdure run` starts quickly. perdure's own options cannot be abbreviated, because
adding an option could change the meaning of an abbreviation.
"""

import argparse
import gc
import importlib
import re
import sys
import traceback
from collections.abc import Sequence
from typing import Protocol, cast

from perdure import __version__

from ..protocol.exit_codes import ExitCode
from . import early_signals
from .options import Parser, nearest
from .printing import CommandError, print_note
from .short_help import SHORT_HELP

HELP = """\
usage: perdure [-h] [--version] COMMAND ...

Keep a distributed PyTorch job alive.

Start a job:
  run          start and supervise this node's ranks, in place of torchrun
  slurm        print a Slurm batch script, and check the cluster's settings
  keys         make the keys for nodes that share no run directory

Test a cluster or a script:
  doctor       check this node, or all nodes under srun, for problems
  selftest     test the recovery from real faults on your hardware
  rehearse     test whether your script resumes exactly after faults
  chaos        inject faults into a running job, and report the outcomes

Watch and diagnose:
  jobs         list jobs by training, with what each has lost, and the bad nodes
  status       show a job's health, step, checkpoints and goodput
  inspect      show a job's faults with their root causes and costs
  report       write the history of a job or a training to one HTML file
  stacks       show where all ranks of a running job are now

Control a running job:
  checkpoint   make a job save now, and wait for the commit
  stop         make a job save and exit
  set          change a job's timeouts or checkpoint settings
  rollback     continue a job or a stopped training from an earlier checkpoint
  reload       restart a job with its edited script or with further arguments
  drain        remove nodes or ranks from a job without losing a step
  grow         add newly joined ranks to a job

Manage stored checkpoints:
  checkpoints  list, verify, prune, copy or export stored checkpoints

Internal (`perdure run` and the batch script usually call these for you):
  controller   start the controller of a multi-node job
  requeue      requeue a Slurm job, and exclude the nodes that were found bad

To start a job, run: perdure run --nproc 2 train.py
For a command's options, run: perdure COMMAND --help
"""
"""The output of `perdure --help`. Each indented line declares a command."""
COMMANDS: dict[str, str] = dict(re.findall(r"^  (\w+) +(.+)", HELP, re.MULTILINE))
DIRECTORIES = {
    **dict.fromkeys(("run", "controller", "slurm", "requeue", "keys"), "launch"),
    **dict.fromkeys(("stacks", "stop", "checkpoint", "set", "rollback", "drain", "reload", "grow", "chaos"), "control"),
    **{name: name for name in ("checkpoints", "doctor", "selftest", "rehearse")},
}
"""The subdirectory of each command whose module is not beside this one."""


class Command(Protocol):
    """The interface of a module that implements a `perdure` subcommand."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None: ...
    def main(self, args: argparse.Namespace) -> int: ...


def load(name: str) -> Command:
    module = f".{name}_command"
    if name in DIRECTORIES:
        module = f".{DIRECTORIES[name]}{module}"
    # Imports create no garbage, and collecting during them would take a fifth of the import time.
    collects = gc.isenabled()
    gc.disable()
    try:
        return cast(Command, importlib.import_module(module, __package__))
    finally:
        if collects:
            gc.enable()


USAGES = {
    "run": "perdure run [options] -- COMMAND",
    "controller": "perdure controller [options]",
    "slurm": "perdure slurm [options] -- COMMAND",
    "rehearse": "perdure rehearse [options] -- COMMAND",
    "doctor": "perdure doctor [options]",
}
"""Short usage lines for commands with an option per setting, so that an error message stays on the screen."""


class MainParser(Parser):
    """The parser of `perdure` itself. Its help is written out, because argparse cannot group commands."""

    def format_help(self) -> str:
        return HELP


def build_parsers(chosen: str | None) -> tuple[Parser, dict[str, Parser]]:
    """Return the main parser and each command's parser. Only the `chosen` command is imported and gets arguments."""
    parser = MainParser(prog="perdure")
    parser.add_argument("--version", action="version", version=f"perdure {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND", parser_class=Parser)
    parsers: dict[str, Parser] = {}
    for name, summary in COMMANDS.items():
        description = summary[0].upper() + summary[1:] + "."
        command = parsers[name] = commands.add_parser(
            name,
            description=description,
            allow_abbrev=False,
            usage=USAGES.get(name),
            short_help=SHORT_HELP.get(name),
        )
        if name == chosen:
            load(name).add_arguments(command)
    return parser, parsers


def main(argv: Sequence[str] | None = None) -> int:
    """Run the `perdure` command and return its exit code. An uncaught exception is a bug: ExitCode.INTERNAL."""
    try:
        return int(_run(argv))
    except Exception:
        traceback.print_exc()
        return ExitCode.INTERNAL


def _run(argv: Sequence[str] | None) -> int:
    if argv is None:
        early_signals.exit_on_signal()
    words = list(sys.argv[1:] if argv is None else argv)
    chosen = words[0] if words and words[0] in COMMANDS else None
    parser, parsers = build_parsers(chosen)
    if not words:
        parser.exit(ExitCode.USAGE, HELP)
    first = words[0]
    if first.startswith("--") and first not in ("--help", "--version"):
        parser.error(f"{first} must come after the command: write `perdure run {first} ...`")
    if not first.startswith("-") and chosen is None:
        parser.error(f"unknown command {first}{_suggestion(first)}")
    if argv is None:
        gc.freeze()  # exclude imported objects from later collections, in rounds and at exit
    args, unknown = parser.parse_known_args(words)
    if unknown and not unknown[0].startswith("-") and getattr(args, "named_job", "") is None:
        args.named_job = unknown.pop(0)  # argparse misses it after an option, as in `drain n1 --no-wait RUN_DIR`
    if unknown:
        (parsers[chosen] if chosen else parser).refuse(unknown)
    args.own_words = words[: len(words) - len(getattr(args, "program", ()))]  # for errors that suggest another line
    # These are not imported before the signal handlers are installed.
    from ..controller.journal.outages import RunDirectoryOutage
    from ..protocol.config.rules import ConfigurationError

    try:
        return load(args.command).main(args)
    except CommandError as error:
        print_note(args.command, error)
        return error.code
    except ConfigurationError as error:
        print_note(args.command, error)
        return ExitCode.USAGE
    except RunDirectoryOutage as error:
        print_note(args.command, error)
        return ExitCode.NOT_FORMED


def _suggestion(word: str) -> str:
    if word.endswith(".py"):
        return f": write `perdure run {word}`"
    meant = nearest(word, COMMANDS)
    return f"; did you mean {meant}?" if meant else f"; choose from {', '.join(COMMANDS)}"


if __name__ == "__main__":
    sys.exit(main())
