"""Runs a script that calls `perdure.steps` or `perdure.epochs`, and the original from which it was made.

Each script marks its changed lines with `# was:`. A call of `fault` fails once.
"""

import json
import os
import re
import sys
import textwrap

from ..mentions import Mentions
from ..warm import run_warm

HEAD = """
import copy, hashlib, itertools, json, os, random, signal, time
import numpy as np, torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
import perdure  # was: pass

RANK = int(os.environ.get("RANK", 0))

def fault(*place):
    name = " ".join(map(str, place))
    action = json.loads(os.environ.get("FAULTS", "{}")).get(name)
    if action is None or RANK != int(os.environ["WORLD_SIZE"]) - 1 or os.path.exists(f"struck {name}"):
        return
    open(f"struck {name}", "w").close()
    if action == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    raise OSError(f"injected at {name}")

def report(model, *values):
    weights = torch.cat([each.detach().flatten() for each in model.parameters()])
    with open(f"result {RANK}", "w") as file:
        print(hashlib.sha1(weights.numpy().tobytes()).hexdigest(), values, file=file)

torch.manual_seed(0)
np.random.seed(0)
random.seed(0)
DATA = torch.randn(20, 3)
"""


def original_of(source):
    return re.sub(r"^( *)\S.*  # was: (.*)$", r"\1\2", source, flags=re.MULTILINE)


class Script:
    """Runs a script's original, and its edited form in jobs that share a working directory."""

    def __init__(self, launch, folder, source):
        self._launch = launch
        self._source = HEAD + textwrap.dedent(source)
        self._folder = folder
        self.work = folder / "work"
        self.work.mkdir()

    def _results(self):
        found = {path.name: path.read_text() for path in self.work.glob("result *")}
        for name in found:
            (self.work / name).unlink()
        return found

    def _prepared(self, source):
        return f"import os\nos.chdir({str(self.work)!r})\n{source}"

    def run_alone(self, *, is_edited):
        path = self._folder / "alone.py"
        path.write_text(self._prepared(self._source if is_edited else original_of(self._source)))
        finished = run_warm([sys.executable, str(path)], env=os.environ | {"OMP_NUM_THREADS": "1"})
        assert finished.returncode == 0, finished.stderr
        expected = []
        if is_edited:
            expected = [Mentions("nothing is saved", "perdure run")]
        assert finished.stderr.splitlines() == expected
        return self._results()

    def run_original(self, nproc):
        job = self._launch(self._prepared(original_of(self._source)), head="", nproc=nproc)
        assert job.wait_end() == 0, job.output()
        return self._results()

    def run_job(self, faults, *, nproc=1, code=0, **options):
        options = {"save": self._folder / "saves", "save_interval": 2, "on_busy": "wait", "max_restarts": 99} | options
        env = {"FAULTS": json.dumps(faults)}
        self.job = self._launch(self._prepared(self._source), head="", nproc=nproc, env=env, **options)
        assert self.job.wait_end(120) == code, self.job.output()
        return self._results()

    def assert_struck(self, faults):
        assert {path.name for path in self.work.glob("struck *")} == {f"struck {name}" for name in faults}

    def resumed_steps(self):
        return [int(step) for step in re.findall(r"^resumed after (\d+)", self.job.output(), re.MULTILINE)]
