"""Runs one seed in namespaces of its own, so that it can reach no other process, mount or host.

When the seed ends or its caller dies, the kernel kills the sandbox's processes. Their mounts, networks and servers
vanish with them. So any number of seeds can run side by side.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from ..s3.server import FOREIGN, MINIO
from ..stubcuda.machine import unavailable_reason
from ..warm import CHECKOUT, COLD, UNSTEADY
from .history import History
from .schedule import Setup, draw_setup

ROOT = Path("/run/nemesis")
"""The job's working directory, on a tmpfs that only the sandbox sees."""
ISOLATE = (
    *("setpriv", "--pdeathsig=KILL"),
    *("unshare", "--pid", "--kill-child", "--mount-proc", "--net", "--ipc", "--uts"),
    *("sh", "-c", '"$@"; exit $?', "init"),  # process 1 must reap orphans
)
NOT_INHERITED = (*FOREIGN, "PERDURE_", "SLURM", "KUBERNETES_", "XDG_", "GLOO_", "PYTHONDONTWRITEBYTECODE", COLD)


def missing_requirement(setup: Setup) -> str:
    """Return why this machine cannot run a seed with that setup, or an empty string."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    for program in ("ip", "bindfs"):
        if not shutil.which(program):
            return f"{program} is not installed"
    if setup.has_bucket and not MINIO.exists():
        return "the S3 server is not installed; run tests/s3/install.sh"
    if setup.has_gpus:
        return unavailable_reason()
    return ""


def runnable_seeds(first: int) -> Iterator[int]:
    """Yield the seeds from `first` on, except those that need stub GPUs or an S3 server that this machine lacks."""
    return (seed for seed in count(first) if not missing_requirement(draw_setup(seed)))


def run_seed(seed: int, actions: int, folder: Path) -> History:
    """Run the first `actions` of a seed. The new directory `folder` receives the history and all logs."""
    folder = folder.resolve()
    folder.mkdir(parents=True)
    env = {name: value for name, value in os.environ.items() if not name.upper().startswith(NOT_INHERITED)}
    env |= {"HOME": str(ROOT / "home"), "TMPDIR": str(ROOT / "tmp"), "OMP_NUM_THREADS": "1"}
    if draw_setup(seed).has_defaults:
        env[UNSTEADY] = "1"
    command = [*ISOLATE, sys.executable, "-m", "tests.nemesis.inside", str(seed), str(actions), str(folder)]
    done = subprocess.run(command, env=env, cwd=CHECKOUT, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"the test itself has failed in seed {seed}; see {folder}\n{done.stderr}")
    return History.load(folder / "history.json")
