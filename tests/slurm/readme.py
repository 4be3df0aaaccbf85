"""Submits the README's two commands for Megatron Bridge. Only their sizes and the script's arguments are changed."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from perdure.protocol.host.private_tier import host_user, private_directory

from .harness import ROOT, slurm, until

PYXIS = Path(__file__).with_name("pyxis")
GRACE_PARTITION = "gr"
"""Its jobs get a GraceTime when a job of the partition `hi` preempts them."""


def readme_command(key, *, nodes, nproc, arguments=()):
    """Return the command that has `key`, for `nodes` of `nproc` ranks and one spare."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (command,) = (block for block in blocks if "--framework megatron" in block and key in block)
    command = re.sub(r" --(sbatch )?gpus-per-node=\d+", "", command)  # Slurm does not know the stub's GPUs
    sizes = {"--nodes=": nodes + 1, "--nodes ": nodes, "--nproc ": nproc, "-world-size ": nodes * nproc}
    for option, size in (sizes | {"cpus-per-task=": 8}).items():
        command = re.sub(rf"(?<={option})\d+", str(size), command)
    return command.replace("pretrain.py", shlex.join(["train.py", *arguments]))


@contextmanager
def submitted_plainly(job, env, *, nodes, nproc, arguments=()):
    """Run the `srun` line in a batch script. `job.folder` has train.py, and the PATH of `env` has perdure."""
    line = readme_command("perdure run", nodes=nodes, nproc=nproc, arguments=arguments)
    header = f"#!/bin/bash\n#SBATCH --nodes={nodes + 1} --cpus-per-task=8 --no-kill --requeue --open-mode=append\n"
    (job.folder / "job.sbatch").write_text(header + line)
    with _submitted(job, "sbatch job.sbatch", env):
        yield


@contextmanager
def submitted_in_container(job, env, *, nodes, nproc, arguments=(), directories=()):
    """Run the command for containers. See `with_pyxis` for `env` and `directories`."""
    command = readme_command("perdure slurm", nodes=nodes, nproc=nproc, arguments=arguments)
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
        # With --replication, a node that a requeue has left out keeps its local checkpoints.
        shutil.rmtree(private_directory(host_user(), str(job.folder / "checkpoints")), ignore_errors=True)


@contextmanager
def preempted(job):
    """Preempt a job of GRACE_PARTITION. Afterwards, wait until it is requeued."""
    urgent = slurm("sbatch", "--parsable", "--partition=hi", "--nodes=4", "--exclusive", "-o/dev/null", "--wrap=true")
    try:
        yield
        until(lambda: job.slurm_state()["Restarts"] == "1", job.story)
    finally:
        slurm("scancel", urgent.strip())
