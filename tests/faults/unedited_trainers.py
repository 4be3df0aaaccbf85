"""Runs an unedited Hugging Face script."""

import json
import os
import sys

import pytest

from perdure.protocol.exit_codes import ExitCode

from ..integrations.extra_packages import python_path
from ..warm import WITH_TORCH, WarmPopen, run_warm
from .decorated_trainers import PRELOADED
from .framework_scripts import SCRIPTS, WITH_DEEPSPEED, Script

TRL = ("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "trl.trainer.grpo_trainer", *PRELOADED[:3])
IMPORTS = {"trl": TRL, "deepspeed": WITH_DEEPSPEED}
FAULTS = {"step 6": "raise 1", "step 10": "kill 1", "step 11": "preempt 0"}


class Unedited(Script):
    def run_job(self, faults, code=0, **settings):
        return super().run_job(faults, code, framework="huggingface", **{"save_interval": 4} | settings)

    def survives(self, faults=FAULTS, **settings):
        """Run a job with faults and a stop, and the next job. Return the first job, and its rounds' first steps."""
        job = self.run_job(faults, ExitCode.TERMINATED, **settings)
        stopped, first = self.last_step(), self.first_steps()
        assert json.loads((job.run_dir / "verdict.json").read_text())["safe_step"] == stopped
        assert not list(self.work.glob("digest-*"))
        self.run_job({"end 0": "raise 0"}, **settings)
        assert self.first_steps() == [stopped + 1], "neither the stop nor a fault after the training repeats a step"
        assert self.digests() == self.run_alone()
        return job, first

    def configure(self, **options):
        self.env["SCRIPT_OPTIONS"] = json.dumps(options)

    def checkpoints(self):
        return sorted(int(path.name.partition("-")[2]) for path in self.work.glob("out/checkpoint-*"))


@pytest.fixture
def script(launch, tmp_path, monkeypatch, library_variables):
    def make(packages=None, ranks=2, **options):
        paths = [python_path(packages)] if packages else []
        imports = (*paths, *WITH_TORCH, *IMPORTS.get(packages, PRELOADED[:1] if packages else PRELOADED))
        monkeypatch.setattr(WarmPopen, "imports", imports)
        run = Unedited(launch, tmp_path, "huggingface", ranks, options)
        run.command = [sys.executable, str(SCRIPTS / "unedited_trainer.py")]
        run.env |= {"PYTHONPATH": os.pathsep.join([*paths, str(SCRIPTS), str(SCRIPTS / "trainer_site")])}
        run.env |= library_variables
        if packages == "trl":
            command = [sys.executable, SCRIPTS / "tiny_language_model.py", tmp_path]
            made = run_warm(command, env=os.environ | run.env)
            assert made.returncode == 0, made.stderr
        return run

    return make
