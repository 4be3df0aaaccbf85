"""Unedited scripts for Hugging Face and Lightning, with `--framework`, end with the bits of a run without perdure."""

import pytest

from .scripts import AFTER_STICKY_WITH_DDP, GpuScript, ScriptPopen

pytestmark = [pytest.mark.fault, pytest.mark.distinct_gpus, pytest.mark.xdist_group("frameworks on GPUs")]

FAULTS = {5: "raise 1", 8: "kill 0", 12: "stall 1", 14: "sticky 1", 17: "raise 0"}
"""A checkpoint is due every 3 steps, an epoch has 6, and the framework saves after step 10."""
SCRIPTS = {"huggingface": "cuda_trainer", "lightning": "cuda_lightning"}


class FrameworksPopen(ScriptPopen):
    imports = (
        *ScriptPopen.imports,
        "transformers.trainer",
        "transformers.models.llama.modeling_llama",
        "lightning.pytorch",
    )


@pytest.mark.parametrize("framework", SCRIPTS)
def test_ddp(launch, tmp_path, gpus, framework):
    run = GpuScript(launch, tmp_path, gpus, SCRIPTS[framework], popen=FrameworksPopen)
    resumed = run.survive(FAULTS, framework=framework)
    assert run.digests() == run.run_alone()
    assert resumed in [[4, 7, 11, step, 16] for step in AFTER_STICKY_WITH_DDP]


@pytest.mark.release
@pytest.mark.parametrize("framework", SCRIPTS)
def test_fsdp2(launch, tmp_path, gpus, framework):
    run = GpuScript(launch, tmp_path, gpus, SCRIPTS[framework], popen=FrameworksPopen, fsdp=True)
    resumed = run.survive(FAULTS, framework=framework)
    assert run.digests() == run.run_alone()
    assert resumed == [4, 6, 11, 12, 16]


@pytest.mark.release
@pytest.mark.parametrize("state_dict_type", ["sharded", "full"])
def test_lightnings_fsdp_strategy_continues_with_the_next_batch(launch, tmp_path, gpus, state_dict_type):
    run = GpuScript(launch, tmp_path, gpus, "cuda_lightning", popen=FrameworksPopen, fsdp1=state_dict_type)
    job = run.run_job({"step 5": "raise 1", "step 11": "kill 0"}, framework="lightning")
    assert "fallback level" in job.output()
    assert run.first_steps() == [1, 4, 11]
    assert run.digests() == run.run_alone()
