"""The `perdure` command: finds the subcommand and runs it.

A subcommand is a module `<name>_command.py` with `add_arguments(parser)` and `main(args) -> exit code`. Only the one
that is asked for is imported, so that `perdure run` starts quickly. Options cannot be abbreviated: the meaning of an
abbreviation would change when an option is added.
"""

import argparse
import gc
import importlib
import sys
import traceback
from collections.abc import Sequence
from typing import Protocol, cast

from .. import __version__
from ..protocol.exit_codes import ExitCode
from . import early_signals
from .options import Parser, nearest

COMMANDS = {
    "run": "start the agent of this node, and the controller too when the job has just this one machine",
    "controller": "start the controller of a job whose agents run elsewhere",
    "slurm": "print the batch script of a job, and say what of the site would hurt it",
    "doctor": "find what would hurt a job on this machine, or under srun on all of its machines",
    "selftest": "inject real faults into a small job on this node, or under srun on several, and check the recovery",
    "inspect": "tell the story of a job from its journal",
    "stop": "have a running job save and end",
    "drain": "have a running job go on without a node or rank, which it loses no step for",
    "reload": "have a running job go on in new processes, with the program as it is now",
    "grow": "have a running job go on with the ranks that have come since",
    "chaos": "break a running job on purpose, by a plan, and tell what came of it",
    "checkpoints": "list the checkpoints of a job, verify them, delete old ones, or copy one out",
}
MODULES = {
    "inspect": "inspect_command",
    **{name: f"{name}.{name}_command" for name in ("checkpoints", "doctor", "selftest")},
    **{name: f"launch.{name}_command" for name in ("run", "controller", "slurm")},
    **{name: f"control.{name}_command" for name in ("stop", "drain", "reload", "grow", "chaos")},
}


class Command(Protocol):
    """The module of a subcommand."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None: ...
    def main(self, args: argparse.Namespace) -> int: ...


def load(name: str) -> Command:
    # Nothing of what is imported is garbage; to look for it would take a fifth of the time.
    collects = gc.isenabled()
    gc.disable()
    try:
        return cast(Command, importlib.import_module(f"{__package__}.{MODULES[name]}"))
    finally:
        if collects:
            gc.enable()


USAGES = {
    "run": "perdure run [options] -- COMMAND",
    "controller": "perdure controller [options]",
    "slurm": "perdure slurm [options] -- COMMAND",
    "doctor": "perdure doctor [options]",
}
"""Short usages for commands that have an option for each knob: an error message must stay on the screen."""


def build_parsers(chosen: str | None) -> tuple[Parser, dict[str, Parser]]:
    """The main parser, and that of each command. Only `chosen` has its arguments, since only its module is imported."""
    parser = Parser(prog="perdure", description="Keeps a distributed PyTorch job alive.")
    parser.add_argument("--version", action="version", version=f"perdure {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    parsers: dict[str, Parser] = {}
    for name, summary in COMMANDS.items():
        description = summary[0].upper() + summary[1:] + "."
        command = parsers[name] = commands.add_parser(
            name, help=summary, description=description, allow_abbrev=False, usage=USAGES.get(name)
        )
        if name == chosen:
            load(name).add_arguments(command)
    return parser, parsers


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command. An exception that nobody has caught is a defect of perdure, and no exit code of a trainer."""
    try:
        return _run(argv)
    except Exception:
        traceback.print_exc()
        return int(ExitCode.INTERNAL)


def _run(argv: Sequence[str] | None) -> int:
    if argv is None:
        early_signals.end_at_once()
    words = list(sys.argv[1:] if argv is None else argv)
    chosen = words[0] if words and words[0] in COMMANDS else None
    parser, parsers = build_parsers(chosen)
    if words and words[0].startswith("--") and words[0] not in ("--help", "--version"):
        parser.error(f"{words[0]} stands before the command: write `perdure run {words[0]} ...`")
    if words and not words[0].startswith("-") and chosen is None:
        parser.error(f"there is no command {words[0]}{_instead_of(words[0])}")
    if argv is None:
        gc.freeze()  # what was imported stays: no collection need look at it, in a round or at the exit
    args, unknown = parser.parse_known_args(words)
    if unknown:
        (parsers[chosen] if chosen else parser).refuse(unknown, words)
    from ..protocol.config.rules import ConfigurationError  # not before the signal handlers are installed

    try:
        return load(args.command).main(args)
    except ConfigurationError as error:
        print(f"perdure {args.command}: {error}", file=sys.stderr)
        return int(ExitCode.USAGE)


def _instead_of(word: str) -> str:
    if word.endswith(".py"):
        return f": write `perdure run -- python {word}`"
    meant = nearest(word, COMMANDS)
    return f"; did you mean {meant}?" if meant else f": {', '.join(COMMANDS)}"


if __name__ == "__main__":
    sys.exit(main())
