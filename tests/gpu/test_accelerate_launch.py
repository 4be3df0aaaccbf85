"""FSDP2 and bf16 from accelerate's configuration file give the bits of a plain `accelerate launch`."""

import json
import os
import subprocess

import pytest

from ..faults.framework_scripts import DEADLINE_S
from .scripts import GpuScript, ScriptPopen

pytestmark = [pytest.mark.fault, pytest.mark.release]


class TrainerPopen(ScriptPopen):
    imports = (*ScriptPopen.imports, "transformers.trainer")


@pytest.mark.distinct_gpus
def test_fsdp2_through_a_kill(launch, tmp_path, gpus):
    config = {"distributed_type": "FSDP", "num_processes": 2, "mixed_precision": "bf16", "main_process_port": 0}
    config["fsdp_config"] = {"fsdp_version": 2, "fsdp_cpu_ram_efficient_loading": False}
    (tmp_path / "fsdp.yaml").write_text(json.dumps(config))
    run = GpuScript(launch, tmp_path, gpus, "configured_trainer", popen=TrainerPopen)
    run.command[1:1] = ["-m", "accelerate.commands.launch", f"--config_file={tmp_path}/fsdp.yaml"]
    run.run_job({"step 5": "kill 1"}, framework="huggingface")
    assert run.first_steps() == [1, 4]
    assert (run.work / "setup").read_text() == "torch.bfloat16 FSDPNet"
    env = os.environ | run.env | {"PET_RDZV_ID": "alone", "TMPDIR": str(tmp_path)}
    subprocess.run(run.command, cwd=tmp_path, env=env, timeout=DEADLINE_S, check=True)
    assert run.digests() == run.digests(tmp_path)
