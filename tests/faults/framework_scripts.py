"""Runs the scripts in frameworks/, as a job with faults and without perdure, and reads their results."""

import json
import os
import shutil
import signal
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from perdure.worker_runtime.agent.processes.held_port import HeldPort

from .. import warm
from ..warm import WarmPopen

SCRIPTS = Path(__file__).with_name("frameworks")
DEADLINE_S = 400.0
OFFLINE = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


@pytest.fixture
def library_variables(tmp_path_factory, monkeypatch):
    """Return the variables that the libraries read at import, and give them to the templates that a test starts."""
    cache = tmp_path_factory.getbasetemp() / "library-cache"  # a template outlives the test
    cache.mkdir(exist_ok=True)
    values = {"DS_ACCELERATOR": "cpu", "HF_HOME": str(cache), "TRITON_CACHE_DIR": str(cache)}
    values |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    monkeypatch.setattr(warm, "_first_environ", warm._first_environ | values)
    return values


class Script:
    """One configuration of a framework's script. All its jobs have the same working directory."""

    popen = WarmPopen

    def __init__(self, launch, folder, framework, ranks, options):
        self.launch, self.folder, self.ranks = launch, folder, ranks
        self.command = [self.popen.python, str(SCRIPTS / f"with_{framework}.py")]
        self.env = {**OFFLINE, "SCRIPT_OPTIONS": json.dumps(options)}
        self.work = folder / "work"
        self.work.mkdir()

    def run_alone(self, name="alone"):
        """Run the script without a launcher in the directory `name`, and return the ranks' digests."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        env = {
            **os.environ,
            **self.env,
            "MASTER_ADDR": "127.0.0.1",
            "TORCHELASTIC_RUN_ID": "alone",
        }
        env |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(self.ranks))
        with ExitStack() as stack:
            # Loader workers create sockets there, whose paths are limited to 108 bytes.
            env["TMPDIR"] = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
            env["MASTER_PORT"] = str(stack.enter_context(closing(HeldPort())).number)
            output, ranks = stack.enter_context(open(folder / "output", "w")), []
            for rank in map(str, range(self.ranks)):
                own = {**env, "RANK": rank, "LOCAL_RANK": rank}
                ranks.append(
                    stack.enter_context(self.popen(self.command, env=own, cwd=folder, stdout=output, stderr=output))
                )
                stack.callback(ranks[-1].kill)
            codes, text = {each.wait(DEADLINE_S) for each in ranks}, (folder / "output").read_text()
        # Without a launcher, a thread of gloo may still release its tensors while the interpreter exits. That aborts
        # the process after the script's last statement, which has written the digest.
        is_late_abort = "terminate called without an active exception" in text and "Traceback" not in text
        assert codes <= ({0, -signal.SIGABRT} if is_late_abort else {0}), text[-6000:]
        return self.digests(folder)

    def start_job(self, faults, *, save=True, **settings):
        usual = {"soft_timeout": 60, "hard_timeout": 90, "completion_timeout": 90, "barrier_timeout": 120}
        usual |= {"termination_grace_time": 60, "nproc": self.ranks, "popen": self.popen}
        usual |= {"save": self.folder / "saved", "save_interval": 3, "async_save": False} if save else {}
        usual |= {"save": save} if isinstance(save, str) else {}
        env = {**self.env, "SCRIPT_FAULTS": json.dumps(faults), "SCRIPT_DIRECTORY": str(self.work)}
        return self.launch("", command=self.command, env=env, torch=True, **usual | settings)

    def run_job(self, faults, code=0, **settings):
        job = self.start_job(faults, **settings)
        assert job.wait_end(DEADLINE_S) == code, job.output()[-9000:]
        assert {path.name for path in self.work.glob("fault-*")} >= {f"fault-{x.replace(' ', '-')}" for x in faults}
        return job

    def digests(self, folder=None):
        return [((folder or self.work) / f"digest-{rank}").read_text() for rank in range(self.ranks)]

    def last_step(self):
        return int((self.work / "steps").read_text().split()[-1])

    def resized(self, *stages):
        """Run one job for each number of ranks and last step. Return each step's learning rate and samples."""
        for self.ranks, last in stages:
            self.run_job({}, exit_interval=last, save_interval=100)
        rates, samples = {}, {}
        for path in self.work.glob("samples-*"):
            for step, rate, batch in map(json.loads, path.read_text().splitlines()):
                rates[step], samples[step] = rate, sorted(samples.get(step, []) + batch)
            path.unlink()
        shutil.rmtree(self.folder / "saved")
        return [rates[step] for step in sorted(rates)], [samples[step] for step in sorted(samples)]

    def first_steps(self):
        """Return the first step of each round since the last call."""
        path, first = self.work / "steps", {}
        for line in path.read_text().splitlines():
            first.setdefault(*map(int, line.split()))
        path.unlink()
        return list(first.values())


SHIM = "perdure.tests.faults.frameworks.deepspeed_on_cpu"
WITH_DEEPSPEED = (SHIM, "transformers.trainer")
"""The test of DeepSpeed in test_huggingface_levels.py has the same template, and the same groups of xdist."""
