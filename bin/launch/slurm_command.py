"""`perdure slurm [options] -- COMMAND`: prints a job's batch script, and says what of the site would hurt the job.

The script goes to stdout and all else to stderr, so that `perdure slurm ... | sbatch` submits it.
"""

import argparse
import math
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from ...launchers.batch_script import EXAMPLE, JobRequest, batch_script
from ...launchers.slurm_site import JobRefused, NoSlurm, judge, read_site
from ...protocol.config.rules import ConfigurationError, Violation, size_violations
from ...protocol.exit_codes import ExitCode
from .. import configuration

OURS = {"--nodes": "--nodes N", "--signal": "--preempt-time TIME"}
"""Options of sbatch that follow from those of ours, which have further effects in the script."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--nodes", type=count, default=1, metavar="N", help="machines that train (default: 1)")
    parser.add_argument("--nproc", type=count, default=1, metavar="K", help="ranks on each of them (default: 1)")
    reserves = "further machines, whose ranks wait to replace lost ones (default: none)"
    parser.add_argument("--reserves", type=count, default=0, metavar="R", help=reserves)
    further = "an option of sbatch, such as time=8:00:00; may be given several times"
    parser.add_argument("--sbatch", type=sbatch_option, action="append", default=[], metavar="NAME=VALUE", help=further)
    configuration.add_arguments(parser)
    parser.add_argument("program", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="what a rank runs")


def count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not 1 or more")
    return int(text)


def sbatch_option(text: str) -> tuple[str, str]:
    """The name of a long option and its value; the dashes may be missing."""
    found = re.fullmatch(r"(?:--)?([a-z][a-z-]+)(?:=(.+))?", text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no long option of sbatch; write for example partition=gpu")
    return f"--{found[1]}", found[2] or ""


def main(args: argparse.Namespace) -> int:
    """Print the script. Returns 0, or 78 if the options are wrong or Slurm refuses the job."""
    try:
        request = request_of(args)
        script = batch_script(request, EXAMPLE.read_text())
        print(script, end="", flush=True)
        for line in judge(read_site(script), script, request.notice_s):
            tell(line)
    except NoSlurm as error:
        tell(f"the site was not checked: {error}")
    except (ConfigurationError, JobRefused) as error:
        tell(str(error))
        return int(ExitCode.USAGE)
    return int(ExitCode.COMPLETED)


def tell(text: str) -> None:
    print(f"perdure slurm: {text}", file=sys.stderr)


def request_of(args: argparse.Namespace) -> JobRequest:
    """What the options ask for. Raises ConfigurationError."""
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
        yield Violation((), "a command to run", "end the line with `-- python train.py ...`", "nothing after --")
    if args.reserves and args.active_world_size is not None:
        rule = "with --reserves the ranks of all other machines run"
        given = f"--reserves {args.reserves}, --active-world-size {args.active_world_size}"
        yield Violation((), rule, "leave out one of the two", given)
    for name, value in args.sbatch:
        if name in OURS:
            rule = "the script has this option from one of perdure's"
            yield Violation((), rule, f"write {OURS[name]} in its place", f"--sbatch {name[2:]}={value}")
