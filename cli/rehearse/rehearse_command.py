"""`perdure rehearse [options] -- python train.py ...`: tests whether a script resumes exactly after faults."""

import argparse
import os
import shlex
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec

from ...protocol.config.rules import ConfigurationError, Violation
from .. import configuration, early_signals
from ..launch import framework_option, front_ends, nested_launchers, torchrun_options
from ..launch.peer_options import refusal
from ..launch.recognition import calls_resilient
from ..printing import print_note
from .launching import RehearsalInterrupted, ScriptLauncher
from .rehearsal import MIN_STEPS, rehearse
from .report import EXIT_CODES, format_report


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--steps", type=int, default=30, metavar="N", help="End each run after N steps. (default: 30)")
    add(
        *("--nproc", "--nproc-per-node"),
        type=torchrun_options.ranks,
        metavar="N",
        help="Start N ranks on this node; gpu, cpu or auto starts one per device. (default: 1)",
    )
    sweeps = "Use up to N runs with faults to reach all lines of the loop. (default: 3)"
    add("--sweeps", type=int, default=3, metavar="N", help=sweeps)
    timeout = "End a run that reports no step for this long. (default: 900)"
    add("--timeout", type=float, default=900.0, metavar="SECONDS", help=timeout)
    add("--scratch", metavar="DIR", help="Put the temporary checkpoints and logs below DIR. (default: $TMPDIR)")
    add("--keep", action="store_true", help="Keep the temporary directory, which has the output of all runs.")
    add("--json", action="store_true", help="Print the result as one JSON object.")
    add("--no-plain", action="store_true", help="Run COMMAND even if its source shows no use of perdure.")
    add("-m", "--module", action="store_true", help="Run COMMAND as a Python module.")
    framework_option.add_argument(parser)
    configuration.add_arguments(parser)
    add("program", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="The command that each rank runs.")


def main(args: argparse.Namespace) -> int:
    """Rehearse the script, print the result and return its exit code."""
    words = ["--", *args.program[args.program[:1] == ["--"] :]]
    program = argparse.Namespace(program=words, module=args.module, no_python=False, run_path=False)
    command, ranks = _without_front_end(torchrun_options.command_of(program, os.environ), args.framework)
    if args.nproc is None:
        args.nproc = ranks
    if not nested_launchers.find(command):
        command = framework_option.apply(args.framework, command, os.environ, is_unmodified=None).words
    if wrong := list(_violations(args, command)):
        raise ConfigurationError(wrong)
    args.save = "/replaced-by-the-rehearsal"  # for the settings that need a directory
    chosen = configuration.load(args, os.environ, Path.cwd())
    signals = early_signals.hold()
    scratch = _make_scratch(args.scratch)
    try:
        print(
            "The script runs several times, and its own outputs (logs, exported models) are written as usual.\n"
            f"The checkpoints of perdure and its integrations go to {scratch}.",
            file=sys.stderr,
        )
        launcher = ScriptLauncher(command, os.environ, chosen, scratch, args.nproc, args.steps, args.timeout, signals)
        report = rehearse(launcher.run, args.sweeps)
    except RehearsalInterrupted:
        print_note("rehearse", "interrupted")
        return 128 + signals[0]
    finally:
        if not args.keep:
            shutil.rmtree(scratch, ignore_errors=True)
    print(msgspec.json.format(msgspec.json.encode(report)).decode() if args.json else format_report(report))
    return EXIT_CODES[report.result]


def _without_front_end(command: list[str], framework: str | None) -> tuple[list[str], int]:
    """Return each rank's command and the default number of ranks, and set a front end's variables for all runs."""
    front_end = front_ends.find(command)
    if front_end is None:
        for line in front_ends.unapplied_configuration(command, framework, os.environ):
            print_note("rehearse", line)
        return command, 1
    launch = front_ends.record(front_end, os.environ, needs_runtime=True)
    if launch.command is None:
        return command, 1
    return front_ends.take_over(front_end, launch, os.environ), front_ends.ranks_per_node(launch.placement)


def _violations(args: argparse.Namespace, command: list[str]) -> Iterator[Violation]:
    for name, least in (("steps", MIN_STEPS), ("nproc", 1), ("sweeps", 1), ("timeout", 1)):
        if not (value := getattr(args, name)) >= least:
            yield Violation((), f"the minimum is {least}", f"give --{name} {least} or more", f"--{name} {value}")
    given = shlex.join(command)
    script = next((word for word in command[:3] if word.endswith(".py")), None)
    if not command:
        yield Violation((), "a command is required", "end the line with `-- python train.py ...`", "nothing after --")
    elif launcher := nested_launchers.find(command):
        yield Violation((), "the rehearsal starts the ranks itself", f"remove {launcher.name}, and pass --nproc", given)
    elif args.no_plain or calls_resilient(command, Path.cwd(), os.environ):
        return
    elif script is not None and not os.path.exists(script):
        yield Violation((), f"{script} does not exist", "correct its path", given)
    else:
        rule = "the source shows no use of perdure, and an unmodified script would use its real checkpoints"
        fix = "use --framework, perdure.steps or perdure.resilient; if the script does, pass --no-plain"
        yield Violation((), rule, fix, given)


def _make_scratch(parent: str | None) -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix="perdure-rehearse-", dir=parent)).resolve()
    except OSError as error:
        rule = f"the scratch directory must exist and be writable: {error.strerror}"
        raise refusal(parent or "$TMPDIR", rule, "choose another with --scratch") from None
