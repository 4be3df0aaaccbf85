"""A user without root on the test cluster, who has Apptainer and the image of install.sh, but no perdure.

This opens that user's shell, in a new home directory that has a copy of this checkout in `perdure/`:

    tests/slurm/cluster/with-slurm.sh .venv/bin/python -m tests.slurm.image.user [COMMAND...]
"""

import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from ...integrations.megatron.installed_bridge import TINY_RECIPE
from ...tree import ROOT, copy_tracked

BUILT = (ROOT / "build" / "image").resolve()
ACCOUNT = "games"
"""Every Debian has it. `nobody` would hide faults, because in Apptainer all other users' files seem to be its own."""
RECIPE = " ".join(["/opt/Megatron-Bridge/scripts/training/run_recipe.py", *TINY_RECIPE])


class User:
    """Runs commands in the directory `home`, with the variables that docs/bridge.md asks its reader to set."""

    def __init__(self, home):
        self.home = home
        self.account = pwd.getpwnam(ACCOUNT)
        slurm_commands = Path(shutil.which("sbatch")).parent
        self.environment = {
            "HOME": str(home),
            "PATH": f"{slurm_commands}:{BUILT}/apptainer/bin:/usr/bin:/bin",
            "SLURM_CONF": os.environ["SLURM_CONF"],
            "IMAGE": str(BUILT / "root"),
            "GPUS": "2",
            "RECIPE": RECIPE,
            # The account has no home of its own, and the cluster has only the loopback interface and stub GPUs.
            "APPTAINER_HOME": str(home),
            "APPTAINER_CONFIGDIR": str(home / ".apptainer"),
            "PERDURE_NETWORK_INTERFACE": "lo",
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
            "STUBCUDA_DIR": str(home / ".gpus"),
            "STUBCUDA_GPUS": "2",
            "STUBCUDA_NETWORK": "1",
        }

    def run(self, command, **options):
        identity = {"user": self.account.pw_uid, "group": self.account.pw_gid, "extra_groups": []}
        return subprocess.run(command, cwd=self.home, env=self.environment, text=True, **identity, **options)


@contextmanager
def logged_in():
    """Yield a `User` with a new home directory. pytest's own directories are closed to other users."""
    with tempfile.TemporaryDirectory(prefix="home-", dir="/tmp") as directory:
        home = Path(directory)
        copy_tracked(home / "perdure")
        (home / ".gpus").mkdir()
        subprocess.run(["chown", "-R", f"{ACCOUNT}:", home], check=True)
        yield User(home)


if __name__ == "__main__":
    with logged_in() as user:
        sys.exit(user.run(sys.argv[1:] or ["bash"]).returncode)
