"""Reports what a container's command, such as `apptainer exec IMAGE`, takes away from a Slurm job.

With `--cleanenv`, Apptainer passes on none of Slurm's variables, so each task looks like a job of its own on a
workstation. An image also has no `scontrol`, which a requeue needs.
"""

import os
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ...protocol.config.rules import Violation
from ...protocol.host.slurm import is_batch_job
from ...worker_runtime.agent.container import apptainer_image

PROC = Path("/proc")
CLEANING_OPTIONS = ("--cleanenv", "-e", "--containall", "-C", "--compat")
"""The options with which Apptainer and Singularity drop the host's environment."""
LOST = Violation(
    (),
    "without them, each node trains alone, and the job does not know its time limit",
    "pass the whole environment into the container: leave out Apptainer's --cleanenv, --containall and --compat",
    "Slurm has started this task, but its variables, such as SLURM_JOB_ID, are missing",
)


def prefix_warnings(prefix: Sequence[str], environ: Mapping[str, str], *, has_srun_options: bool) -> Iterator[str]:
    """Yield the warnings of `perdure slurm` about its `--prefix`, or about the lack of one."""
    if not prefix and not has_srun_options and apptainer_image(environ):
        option = f"--prefix {shlex.quote(_exec_command(environ))}"
        fix = f"add {option}, with any --env that you gave this container"
        yield f"the script calls perdure on the host; if perdure is only in this container, {fix}"
    is_apptainer = any(os.path.basename(word) in ("apptainer", "singularity") for word in prefix)
    for word in prefix:
        if is_apptainer and word in CLEANING_OPTIONS:
            yield f"{word} in --prefix removes Slurm's variables, so the job will not start: leave it out"


def check_requeue_command(environ: Mapping[str, str]) -> list[str]:
    """Return the warning for a batch script of the user's own, which may call `perdure requeue` in this image too."""
    if not apptainer_image(environ) or not is_batch_job(environ) or shutil.which("scontrol"):
        return []
    text = (
        "this container has no scontrol, so the job is requeued only if the script runs `perdure requeue` on the host"
    )
    fix = f"generate the script with `perdure slurm --prefix {shlex.quote(_exec_command(environ))}`"
    return [f"{text}; if the host has no perdure, {fix}"]


def _exec_command(environ: Mapping[str, str]) -> str:
    """Return the command that enters this process's container with its GPUs."""
    program = "apptainer" if "APPTAINER_CONTAINER" in environ else "singularity"
    binds = environ.get(f"{program.upper()}_BIND")
    return shlex.join([program, "exec", "--nv", *(["--bind", binds] if binds else []), apptainer_image(environ)])


def has_lost_variables(environ: Mapping[str, str]) -> bool:
    """Whether Slurm has started this process's container, and none of its variables have arrived."""
    if not apptainer_image(environ) or any(name.startswith("SLURM") for name in environ):
        return False
    # The cgroup is visible with `--containall` and under `hidepid` too, but not every cluster has one.
    with suppress(OSError):
        if re.search(rb"/slurm.*/step_(\d+|batch)\b", (PROC / "self/cgroup").read_bytes()):
            return True
    with suppress(OSError):
        process = PROC / "self"
        while not re.match(rb"slurmstepd: \[.*\.(\d+|batch)\b", (process / "cmdline").read_bytes()):
            parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1]
            process = PROC / parent.decode()  # the first process has the parent 0, which does not exist
        return True
    return False
