"""`round.steps` with each of torch's kinds of parallelism ends with the bits of a plain loop, whatever fails."""

import pytest

from .scripts import AFTER_STICKY_WITH_DDP, GpuScript, nodes_with_a_spare

pytestmark = pytest.mark.fault

FAULTS = {5: "raise 1", 8: "kill 0", 11: "stall 1", 14: "sticky 1", 17: "hold 0"}
"""A checkpoint is due every 3 steps, and an epoch of the data-parallel jobs has 6."""


@pytest.mark.gpus(3)
@pytest.mark.release
def test_ddp_on_two_nodes_and_a_hot_spare(launch, tmp_path, memory, gpus):
    run = GpuScript(launch, tmp_path, gpus, "cuda_loop", parallelism="ddp", workers=1)
    run.env["TMPDIR"] = str(memory)  # a killed process leaves the directory of its loader's sockets
    resumed = run.survive(FAULTS, **nodes_with_a_spare(gpus))
    assert run.digests() == run.run_alone()
    assert resumed in [[4, 7, 10, step, 16] for step in AFTER_STICKY_WITH_DDP]


@pytest.mark.gpus(3)
@pytest.mark.newest
def test_fsdp2_on_two_nodes_and_a_hot_spare(launch, tmp_path, gpus):
    run = GpuScript(launch, tmp_path, gpus, "cuda_loop", parallelism="fsdp2")
    resumed = run.survive(FAULTS, **nodes_with_a_spare(gpus))
    assert run.digests() == run.run_alone()
    assert resumed == [4, 6, 10, 12, 15]


@pytest.mark.distinct_gpus  # over sockets, a peer's death can leave a group of NCCL open, which costs the process
def test_two_pipeline_stages(launch, tmp_path, gpus):
    run = GpuScript(launch, tmp_path, gpus, "cuda_loop", parallelism="pipeline")
    resumed = run.survive({5: "raise 1", 8: "kill 0", 11: "stall 0", 14: "sticky 1", 17: "raise 0"})
    assert run.digests() == run.run_alone()
    assert resumed == [4, 6, 10, 12, 16]
