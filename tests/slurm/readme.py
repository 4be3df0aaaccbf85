"""Submits the README's batch script and the guide's commands as printed. Only their sizes and the script are changed.

`SITE` in a job's environment has options for Slurm, such as `--partition=gr`, as in the guide.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from .harness import ROOT, slurm, until

README = ROOT / "README.md"
GUIDE = ROOT / "docs" / "bridge.md"
PYXIS = Path(__file__).with_name("pyxis")
GRACE_PARTITION = "gr"
"""Its jobs get a GraceTime when a job of the partition `hi` preempts them."""

SRUN_THAT_FREES_ITS_NODE = """
srun() {
    command srun "$@" || return
    while [ -n "$(squeue --noheader --me --states=completing)" ]; do sleep 0.1; done
}
"""
"""In `srun ... | sbatch`, srun's node may still run its epilog, and tests expect their job on the first nodes."""


def user_environment():
    """Return the environment of a user who has perdure in PATH and none of its settings."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM_JOB"))}
    return env | {"PATH": f"{Path(sys.executable).parent}:{env['PATH']}", "OMP_NUM_THREADS": "1"}


def guide_block(key):
    """Return the only block of the guide that has `key`."""
    (block,) = (each for each in re.findall(r"```\w+\n(.*?)```", GUIDE.read_text(), re.DOTALL) if key in each)
    return block


def readme_command(key, *, nodes, nproc, arguments=(), page=README):
    """Return the command of `page` that has `key` and submits a job, for `nodes` of `nproc` ranks and one spare."""
    blocks = re.findall(r"```sh\n(.*?)```", page.read_text(), re.DOTALL)
    (command,) = (block for block in blocks if re.search("sbatch|#SBATCH", block) and key in block)
    sizes = {
        "--nodes=": nodes + 1,
        "--nodes ": nodes,
        "--nproc ": nproc,
        "gpus-per-node=": nproc,
        "-world-size ": nodes * nproc,
    }
    for option, size in sizes.items():
        command = re.sub(rf"(?<={option})\d+", str(size), command)
    return command.replace("pretrain.py", shlex.join(["train.py", *arguments]))


@contextmanager
def submitted_plainly(job, env, *, nodes, nproc, arguments=()):
    """Submit the batch script. `job.folder` has train.py, and the PATH of `env` has perdure."""
    script = readme_command("perdure run", nodes=nodes, nproc=nproc, arguments=arguments)
    (job.folder / "job.sbatch").write_text(script)
    with _submitted(job, "sbatch $SITE job.sbatch", env):
        yield


@contextmanager
def submitted_in_container(job, env, *, nodes, nproc, arguments=(), directories=()):
    """Run the guide's command for pyxis. See `with_pyxis` for `env` and `directories`."""
    command = readme_command("--container-image", nodes=nodes, nproc=nproc, arguments=arguments, page=GUIDE)
    command = SRUN_THAT_FREES_ITS_NODE + command
    with _submitted(job, command, with_pyxis(env, job.folder.with_name("image"), directories)):
        yield


def with_pyxis(env, image, directories=()):
    """Return the environment of a host without perdure, whose srun starts containers. `$IMAGE` is the file `image`.

    The image gets the PATH of `env`. Of the host's /tmp, it has only this checkout, Python and `directories`.
    """
    directories = [ROOT, sys.prefix, sys.base_prefix, *directories]
    in_tmp = [str(each) for each in directories if Path(each).is_relative_to("/tmp")]
    image.write_text(f"image_path={shlex.quote(env['PATH'])}\nimage_directories=({shlex.join(in_tmp)})\n")
    host = [each for each in os.environ["PATH"].split(":") if not shutil.which("perdure", path=each)]
    return env | {"IMAGE": str(image), "PATH": ":".join([str(PYXIS), *host])}


@contextmanager
def _submitted(job, command, env):
    env = env | {"SBATCH_OUTPUT": str(job.output), "PERDURE_NETWORK_INTERFACE": "lo", "PWD": str(job.folder)}
    done = subprocess.run(["bash", "-c", command], cwd=job.folder, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    job.notes = done.stderr
    job.id = done.stdout.split()[-1]
    job.run_dir = job.folder / "perdure-runs" / job.id
    try:
        yield
    finally:
        job.clean_up()


@contextmanager
def preempted(job):
    """Preempt a job of GRACE_PARTITION. Afterwards, wait until it is requeued."""
    restarts = int(job.slurm_state()["Restarts"])
    urgent = slurm("sbatch", "--parsable", "--partition=hi", "--nodes=4", "--exclusive", "-o/dev/null", "--wrap=true")
    try:
        yield
        until(lambda: int(job.slurm_state()["Restarts"]) > restarts, job.describe)
    finally:
        slurm("scancel", urgent.strip())
