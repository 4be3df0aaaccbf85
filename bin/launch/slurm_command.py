"""`perdure slurm [options] -- COMMAND`: prints a batch script and warns about harmful cluster settings.

Only the script goes to stdout, so that `perdure slurm ... | sbatch` submits it.
"""

import argparse
import math
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from ...launchers.batch_script import EXAMPLE, JobRequest, batch_script
from ...launchers.slurm_site import JobRefused, NoSlurm, read_site, site_warnings
from ...protocol.config.rules import ConfigurationError, Violation, size_violations
from ...protocol.exit_codes import ExitCode
from .. import configuration

DERIVED_OPTIONS = {"--nodes": "--nodes N", "--signal": "--preempt-time TIME"}
"""sbatch options that must be set through a perdure option, because other parts of the script depend on them."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--nodes", type=count, default=1, metavar="N", help="Train on N nodes. (default: 1)")
    parser.add_argument("--nproc", type=count, default=1, metavar="K", help="Start K ranks per node. (default: 1)")
    reserves = "Allocate R extra nodes as hot spares. (default: none)"
    parser.add_argument("--reserves", type=count, default=0, metavar="R", help=reserves)
    further = "Add an sbatch option, such as time=8:00:00. May be repeated."
    parser.add_argument("--sbatch", type=sbatch_option, action="append", default=[], metavar="NAME=VALUE", help=further)
    configuration.add_arguments(parser)
    parser.add_argument(
        "program", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="The command that each rank runs."
    )


def count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def sbatch_option(text: str) -> tuple[str, str]:
    """Parse `NAME=VALUE` or `--NAME=VALUE` into a long sbatch option and its value."""
    found = re.fullmatch(r"(?:--)?([a-z][a-z-]+)(?:=(.+))?", text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a long option of sbatch; write for example partition=gpu")
    return f"--{found[1]}", found[2] or ""


def main(args: argparse.Namespace) -> int:
    """Print a Slurm batch script for the job. Returns 0, or 78 if the options are wrong or Slurm refuses the job."""
    try:
        request = request_of(args)
        script = batch_script(request, EXAMPLE.read_text())
        print(script, end="", flush=True)
        for line in site_warnings(read_site(script), script, request.notice_s):
            print_error(line)
    except NoSlurm as error:
        print_error(f"the cluster's configuration was not checked: {error}")
    except (ConfigurationError, JobRefused) as error:
        print_error(str(error))
        return int(ExitCode.USAGE)
    return int(ExitCode.COMPLETED)


def print_error(text: str) -> None:
    print(f"perdure slurm: {text}", file=sys.stderr)


def request_of(args: argparse.Namespace) -> JobRequest:
    """Build the description of the Slurm job from the command line. Raises ConfigurationError."""
    program: list[str] = args.program[1:] if args.program[:1] == ["--"] else args.program
    wrong = list(wrong_options(args, program))
    if wrong:
        raise ConfigurationError(wrong)
    if args.reserves:
        args.active_world_size = str(args.nodes * args.nproc)
    chosen = configuration.load(args, os.environ, Path.cwd())
    nodes = args.nodes + args.reserves
    if wrong := size_violations(chosen.settings, nodes * args.nproc):
        raise ConfigurationError(wrong)
    return JobRequest(
        nodes=nodes,
        nproc=args.nproc,
        notice_s=math.ceil(chosen.settings.preempt_time),
        program=program,
        knobs=chosen.variables(),
        options=dict(args.sbatch),
    )


def wrong_options(args: argparse.Namespace, program: list[str]) -> Iterator[Violation]:
    if not program:
        yield Violation((), "a command is required", "end the line with `-- python train.py ...`", "nothing after --")
    if args.reserves and args.active_world_size is not None:
        rule = "--reserves already sets active_world_size, to --nodes times --nproc"
        given = f"--reserves {args.reserves}, --active-world-size {args.active_world_size}"
        yield Violation((), rule, "leave out one of the two", given)
    for name, value in args.sbatch:
        if name in DERIVED_OPTIONS:
            rule = "perdure derives this sbatch option from one of its own options"
            yield Violation((), rule, f"write {DERIVED_OPTIONS[name]} instead", f"--sbatch {name[2:]}={value}")
