"""Unpacks and continues the samples of jobs on several nodes."""

import os
import shutil
import subprocess
import tarfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

from perdure.protocol.host.private_tier import host_user, private_directory

from ..faults.harness import PERDURE
from ..warm import DEADLINE_S, WarmPopen
from .test_stopped_job import SIGNING_KEY


def unpack(archive, job, *scripts):
    """Unpack a sample into the directory `job`, and copy the files `scripts` from beside the archive."""
    with tarfile.open(archive) as files:
        files.extractall(job, filter="data")
    for name in scripts:
        shutil.copy(archive.with_name(name), job)
    (job / "run").chmod(0o700)


@contextmanager
def implied_tier(job):
    """Yield the directory in /dev/shm that `replication` implies for the job's `save`, and remove it afterwards."""
    directory = Path(private_directory(host_user(), str(job / "checkpoints")))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def restore_tier(job, directory):
    """Copy what the sample has left in /dev/shm to `directory`."""
    (stored,) = (job / "shm").iterdir()
    shutil.copytree(stored, directory)
    directory.chmod(0o700)


def run_nodes(job, *arguments, code=0, env=None, node_envs=({}, {}), perdure=PERDURE, popen=WarmPopen):
    """Run one node for each of `node_envs` until they exit with `code`, and return their output."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
    env = inherited | {"PERDURE_SIGNING_KEY": SIGNING_KEY, "GLOO_SOCKET_IFNAME": "lo"} | (env or {})
    flags = ["--job=sample", "--run-dir=run", f"--nnodes={len(node_envs)}", "--nproc=1", "--master-addr=127.0.0.1"]
    with ExitStack() as stack:
        file = stack.enter_context(open(job / "output", "ab"))
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        agents = []
        for index, node_env in enumerate(node_envs):
            command = [perdure, "run", *flags, f"--node-rank={index}", *arguments]
            agent = popen(command, cwd=job, env=env | node_env | {"PERDURE_NODE": f"node{index}"}, **streams)
            agents.append(stack.enter_context(agent))
            stack.callback(agent.kill)
        codes = [agent.wait(DEADLINE_S) for agent in agents]
    output = (job / "output").read_text()
    assert codes == [code] * len(node_envs), output
    return output
