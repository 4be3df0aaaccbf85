"""Jobs whose command starts the trainer: `accelerate launch`, and a front end that perdure does not know."""

import json
import os
import shlex
import sys
from pathlib import Path

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...warm import run_warm
from ..framework_scripts import DEADLINE_S, SCRIPTS, library_variables  # noqa: F401
from ..unedited_trainers import script as script

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

TRAINER = str(SCRIPTS / "configured_trainer.py")


def accelerate_launch(run, **config):
    path = run.folder / "accelerate.yaml"
    path.write_text(json.dumps({"num_processes": 2, "mixed_precision": "bf16", "main_process_port": 0, **config}))
    return [str(Path(sys.executable).with_name("accelerate")), "launch", "--config_file", str(path), TRAINER]


def test_accelerate_launch_trains_with_its_files_precision_through_a_kill(script):
    run = script()
    run.command = accelerate_launch(run, distributed_type="MULTI_CPU", use_cpu=True)
    run.run_job({"step 6": "kill 1"})
    assert run.first_steps() == [1, 6]
    assert (run.work / "setup").read_text() == "torch.bfloat16 DistributedDataParallel"


@pytest.mark.release
def test_accelerate_launch_with_deepspeed_on_two_machines(script):
    """Without perdure, this file would make accelerate log in to each machine."""
    run = script("deepspeed")
    machines = {"num_machines": 2, "main_process_ip": "127.0.0.1", "mixed_precision": "no"}
    zero = {"zero_stage": 2, "gradient_accumulation_steps": 1}
    run.command = accelerate_launch(run, distributed_type="DEEPSPEED", deepspeed_config=zero, **machines)
    options = {"nproc": 1, "nodes": ("n0", "n1"), "agent_options": ["--framework=huggingface"]}
    job = run.start_job({"step 6": "kill 1"}, forming_timeout=DEADLINE_S, **options)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-9000:]
    assert run.first_steps() == [1, 4]
    assert (run.work / "setup").read_text() == "torch.float32 DeepSpeedEngine"


@pytest.mark.release
def test_a_rehearsal_of_accelerate_launch(script):
    run = script()
    command = accelerate_launch(run, distributed_type="MULTI_CPU", use_cpu=True)
    rehearse = [Path(sys.executable).with_name("perdure"), "rehearse", "--framework=huggingface", "--sweeps=1"]
    done = run_warm([*rehearse, "--steps=8", "--", *command], env=os.environ | run.env, cwd=run.work)
    assert done.returncode == 0, done.stdout + done.stderr
    assert (run.work / "setup").read_text() == "torch.bfloat16 DistributedDataParallel"


FRONT_END = """
import os, subprocess, sys

if os.environ["PERDURE_ROUND"] == "0":
    sys.exit(subprocess.run([sys.executable, "-c", "raise OSError('port 1: address already in use')"]).returncode)
torchrun = [sys.executable, "-m", "torch.distributed.run", "--master-port", os.environ["MASTER_PORT"]]
subprocess.run([*torchrun, "--log-dir=logs", "sft.py", "a b"], check=True)
"""


def test_only_a_child_that_fails_on_the_ranks_port_ends_the_job_with_its_command(script):
    run = script(ranks=1)
    run.command = [sys.executable, "-c", FRONT_END]
    job = run.run_job({}, ExitCode.USAGE)
    reason = json.loads((job.run_dir / "verdict.json").read_text())["reason"]
    assert shlex.join([sys.executable, "-u", "sft.py", "a b"]) in reason
    assert job.output().count("DistNetworkError") == 1
