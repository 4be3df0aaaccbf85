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

add_arguments = add_job_arguments


def main(args: argparse.Namespace) -> int:
    """Replace this process with the shell function of job.sbatch. Raises ConfigurationError."""
    if "SLURM_JOB_ID" not in os.environ:
        raise refusal("SLURM_JOB_ID is not set", "only a Slurm job can requeue itself", "call this in the batch script")
    run_dir = locate(find_run_dir(os.environ, args.run_dir, find_job(os.environ, args.job)))
    directories = [run_dir, *map(Path, glob.glob(f"{glob.escape(str(run_dir))}.job*"))]
    command = requeue_command([each / FILE_NAME for each in directories])
    os.execvp(command[0], command)
