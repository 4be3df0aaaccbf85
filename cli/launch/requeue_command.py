"""`perdure requeue`: requeues the Slurm job of the calling batch script, avoiding the nodes that were found bad."""

import argparse
import glob
import os
from pathlib import Path

from ...launchers.batch_script import requeue_command
from .bad_nodes import FILE_NAME
from .launcher import add_job_arguments, find_job, find_run_dir
from .peer_options import refusal
from .private_runs import locate


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser)
    parser.add_argument(
        "--exit-code",
        type=int,
        metavar="CODE",
        help="The exit code of srun. Requeue only after code 75 or a preemption, and exit with CODE in any case. "
        "(default: always requeue)",
    )


def main(args: argparse.Namespace) -> int:
    """Replace this process with the shell functions of `launchers/requeue.sh`. Raises ConfigurationError."""
    if "SLURM_JOB_ID" not in os.environ:
        raise refusal("SLURM_JOB_ID is not set", "only a Slurm job can requeue itself", "call this in the batch script")
    if args.exit_code is not None and not 0 <= args.exit_code <= 255:
        raise refusal(f"--exit-code {args.exit_code}", "an exit code is between 0 and 255", "pass $? right after srun")
    run_dir = locate(find_run_dir(os.environ, args.run_dir, find_job(os.environ, args.job)))
    directories = [run_dir, *map(Path, glob.glob(f"{glob.escape(str(run_dir))}.job*"))]
    command = requeue_command([each / FILE_NAME for each in directories], args.exit_code)
    os.execvp(command[0], command)
