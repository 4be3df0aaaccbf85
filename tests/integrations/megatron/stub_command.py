"""The last part of bin/stub: becomes a command with the installed Bridge, and with the variables of docs/bridge.md.

python -m perdure.tests.integrations.megatron.stub_command SCRATCH COMMAND...
"""

import os
import sys
from pathlib import Path

from .installed_bridge import SCRIPT, TINY_RECIPE, installed_environment

GUIDE = {"GPUS": "2", "RECIPE": " ".join([str(SCRIPT), *TINY_RECIPE, "train.train_iters=2000"])}


class CurrentMachine:
    """The stub machine on which tests/stubcuda/run has started this process."""

    def environment(self, *paths):
        return {"PYTHONPATH": os.pathsep.join([*map(str, paths), os.environ["PYTHONPATH"]])}


if __name__ == "__main__":
    scratch, *command = sys.argv[1:]
    environment = installed_environment(CurrentMachine(), Path(scratch, "cache")) | GUIDE | {"TMPDIR": scratch}
    os.execvpe(command[0], command, os.environ | environment)
