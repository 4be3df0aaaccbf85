"""Runs unedited Megatron scripts on the Slurm cluster, with perdure from a wheel or without it."""

import json
import os
import shlex
import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest

from ...gpu.machines import PYTHON
from ...slurm.harness import SlurmJob, kill_node, node_daemon, slurm, until
from ...tree import copy_tracked
from .conftest import HERE
from .jobs import reports, weights

PLAIN_LINE = """
    srun --nodes=2 --ntasks-per-node=1
    bash -c 'RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_PROCID WORLD_SIZE=2 exec python train.py "$0"'
"""
"""Megatron-LM does not read its rank from Slurm's variables. Its first barrier uses the GPU with the rank's number."""
FP8 = "train_fp8_on_slurm.py"
WITHIN_S = 600


def install_wheel(directory):
    """Create a virtual environment with Bridge and a wheel of perdure, and return its directory of programs."""
    source, venv = directory / "source", directory / "venv"
    copy_tracked(source)
    offline = "-q", "--no-deps", "--no-index", "--no-cache-dir", "--disable-pip-version-check"
    slurm(str(PYTHON), "-m", "pip", "wheel", *offline, "--no-build-isolation", "-w", str(directory), str(source))
    shutil.rmtree(source)
    slurm(str(PYTHON), "-m", "venv", "--without-pip", "--system-site-packages", str(venv))
    (wheel,) = directory.glob("perdure-*.whl")
    python = str(venv / "bin" / "python")
    slurm(python, "-m", "pip", "install", *offline, "--ignore-installed", str(wheel))
    assert slurm(python, "-P", "-c", "import perdure; print(perdure.__file__)").startswith(str(venv))
    return venv / "bin"


def wheel_environment(gpus, temporary, tmp_path):
    """Return the environment of a job, whose PATH begins with a virtual environment that has perdure's wheel."""
    if node_daemon("n1") is None:
        pytest.skip("the nodes of this cluster are not daemons on this machine")
    programs = install_wheel(tmp_path)
    gpus.network = True
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM_JOB"))}
    env |= gpus.environment()
    env |= {"PATH": f"{programs}:{env['PATH']}", "SLURM_JOB_NAME": os.path.basename(temporary)}
    return env | {"TMPDIR": temporary, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


def job_in(folder, script):
    """Return a job whose working directory has the script."""
    job = SlurmJob(folder)
    job.home = folder
    folder.mkdir()
    shutil.copy(HERE / script, folder / "train.py")
    for name in ("bridge_imports.py", "fp8_model.py", "script_events.py"):
        shutil.copy(HERE / name, folder)
    assert not any("perdure" in each.read_text() for each in folder.iterdir())
    return job


@contextmanager
def launched(job, line, events, env):
    with open(job.output, "ab") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        srun = subprocess.Popen([*shlex.split(line), json.dumps(events)], cwd=job.folder, env=env, **streams)
    try:
        job.id = until(lambda: slurm("squeue", "-h", "-o", "%i", "-n", env["SLURM_JOB_NAME"]).strip(), "the job starts")
        yield srun
    finally:
        try:
            job.clean_up()
        finally:
            srun.kill()
            srun.wait()


def run_plainly(folder, script, env):
    """Run the script without perdure and without faults, and return the finished job."""
    return run_as_it_is(job_in(folder, script), env)


def run_as_it_is(job, env):
    """Run the train.py of `job` without perdure, and return the finished job."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # rank 0 can still listen on this port
        reserved.bind(("127.0.0.1", 0))
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserved.getsockname()[1])}
        with launched(job, PLAIN_LINE, [], env | store) as srun:
            assert srun.wait(WITHIN_S) == 0, job.describe()
    return job


def plain_weights(folder, script, env):
    return weights(run_plainly(folder, script, env))


def node_of(job, event):
    """Wait for one of the script's events, and return the node on which it has happened."""

    def node():
        assert not job.verdict(), job.describe()
        return (job.folder / event).exists() and (job.folder / event).read_text()

    return until(node, job.describe, WITHIN_S)


def fail_gpu(job, gpus, *, rank, step):
    """Let the GPU of a rank that is held before `step` fall off the bus, and return its node."""
    node = node_of(job, f"hold:{rank}:{step}")
    gpus.xid(0, 79, node=node)
    gpus.lost(0, node=node)
    (job.folder / f"continue:{step}").touch()
    return node


def lose_node(job, lost, *, step):
    """Kill the node of a rank that is held before `step`, add it to `lost`, and return that rank.

    Ranks move to whichever spares are ready. The node of the batch script survives, because that requeues the job.
    """
    nodes = [node_of(job, f"hold:{rank}:{step}") for rank in (0, 1)]
    rank = 1 if nodes[0] == job.slurm_state()["BatchHost"] else 0
    lost.append(nodes[rank])
    kill_node(nodes[rank])
    slurm("scontrol", "update", f"nodename={nodes[rank]}", "state=down", "reason=lost")
    return rank


def final_state(job):
    """Return the exports of the script FP8, and each rank's hashes of its weights, moments, scales and histories."""
    states = {each["rank"]: (each["weights"], each["state"]) for each in reports(job, "end")}
    return (job.folder / "exports").read_text().split(), states


def plain_final_state(folder, env):
    """Return the `final_state` without perdure and without faults."""
    return final_state(run_plainly(folder, FP8, env))
