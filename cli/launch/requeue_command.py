"""`perdure requeue`: requeues the Slurm job of the calling batch script, avoiding the nodes that were found bad."""

import argparse
import glob
import os
import shutil
from contextlib import suppress
from pathlib import Path

from ...controller.journal.run_directory import scheduled_attempt
from ...launchers.batch_script import requeue_command
from ...protocol.exit_codes import ExitCode
from ...protocol.run_files.step_files import StepFiles
from ..printing import print_note
from .bad_nodes import FILE_NAME
from .launch_registry import REGISTRY_ERRORS, LaunchRegistry
from .launcher import add_job_arguments, find_job, find_run_dir
from .peer_options import refusal
from .private_runs import locate
from .slurm_step import is_in_generated_script

SRUN_CODES = (1, 137)
"""The exit codes with which srun may hide the job's: after a lost node or an OOM kill, and after a killed task."""
NOT_FOUND = 127
"""A shell's exit code for a missing command."""
EXPORTED_SCONTROL = "BASH_FUNC_scontrol%%"
"""The variable in which bash exports a function of that name, such as one that calls the host's scontrol."""
NO_SCONTROL = (
    "cannot requeue the job, because scontrol is not in PATH. Submit the job again to continue its training. "
    "`perdure requeue` must run on the host, outside any container; "
    "if the host has no perdure, generate the script with `perdure slurm --prefix` or `--srun`"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_job_arguments(parser)
    parser.add_argument(
        "--exit-code",
        type=int,
        metavar="CODE",
        help="The exit code of srun. Requeue only after code 75, a preemption or a killed step, and exit with CODE. "
        "After a lost node or an OOM kill, the job's own code replaces 1 and 137. "
        "(default: always requeue)",
    )


def main(args: argparse.Namespace) -> int:
    """Replace this process with the shell functions of `launchers/requeue.sh`. Raises ConfigurationError."""
    if "SLURM_JOB_ID" not in os.environ:
        fix = "call this in the batch script, outside any container"
        raise refusal("SLURM_JOB_ID is not set", "only a Slurm job can requeue itself", fix)
    if args.exit_code is not None and not 0 <= args.exit_code <= 255:
        raise refusal(f"--exit-code {args.exit_code}", "an exit code is between 0 and 255", "pass $? right after srun")
    run_dir = locate(find_run_dir(os.environ, args.run_dir, find_job(os.environ, args.job)))
    directories = [run_dir, *map(Path, glob.glob(f"{glob.escape(str(run_dir))}.job*"))]
    code: int | None = args.exit_code
    is_killed = False
    if code is not None and code in SRUN_CODES:
        with suppress(*REGISTRY_ERRORS):
            code, is_killed = outcome_of_step(run_dir, code)
    if code != args.exit_code:
        print_note("requeue", f"srun has returned {args.exit_code} for a lost task, but the job has ended with {code}")
    if shutil.which("scontrol") or EXPORTED_SCONTROL in os.environ:
        command = requeue_command([each / FILE_NAME for each in directories], code, run_dir if is_killed else None)
        os.execvp(command[0], command)
    if is_killed or code in (None, ExitCode.REQUEUE, ExitCode.TERMINATED):
        print_note("requeue", NO_SCONTROL)
    return NOT_FOUND if code is None else code


def outcome_of_step(run_dir: Path, srun_code: int) -> tuple[int, bool]:
    """Return the exit code that counts, and whether the step has ended before its job. Raises REGISTRY_ERRORS."""
    registry = LaunchRegistry(run_dir)
    siblings = registry.table().siblings
    this_run = os.environ["SLURM_JOB_ID"], scheduled_attempt(os.environ.get) - 1
    # An earlier run's verdict would requeue the job for ever. With several jobs, the code may be that of any of them.
    own = [index for index, each in enumerate(siblings) if (each.launch.allocation, each.launch.restarts) == this_run]
    if own != [0] or registry.running_beside(0):
        return srun_code, False
    end = registry.end_of(0, siblings[0])
    # The generated script sends SIGTERM to a controller that outlives srun.
    if end is None or (end.code == ExitCode.TERMINATED and is_in_generated_script(os.environ)):
        return srun_code, True
    files = StepFiles(run_dir, os.environ)
    if files.has_casualty(siblings[0].launch.agents) and (end.code != ExitCode.COMPLETED or files.claim_success()):
        return end.code, False
    return srun_code, False
