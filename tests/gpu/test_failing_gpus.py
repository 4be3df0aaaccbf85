"""What a training job does about a GPU that NVML finds broken before any rank has failed."""

import pytest

from ..stubcuda.machine import NEW_RECOVERY_ACTION

pytestmark = pytest.mark.stub

TRAINER = """
import torch, torch.distributed as dist

@perdure.resilient
def train(round):
    emit("entered", round)
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for count, step in enumerate(round.steps(100_000, model=model, optimizer=optimizer)):
        time.sleep(0.1)
        if count == 3:
            emit("trains", round)
        if count > 3 and round.rank == 1 and has_flag(f"stall-{round.index}"):
            emit("stalls", round)
            torch.cuda._sleep(10**13)
        model(torch.ones(2, device=device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

train()
"""


def test_a_stall_with_a_fatal_xid_a_memory_error_and_a_reset_without_a_spare(launch_on_gpus, gpus, tmp_path):
    """The job has no timeout for hangs, so only the Xid can end the stall."""
    job = launch_on_gpus(TRAINER, nproc=4, active_world_size=2, save=tmp_path / "save", recovery_timeout=6)
    job.set_flag("stall-0")
    job.wait_event("stalls")
    gpus.xid(1, 119)
    job.wait_round(1, "trains")
    gpus.xid(2, 48)
    assert {each.slot for each in job.wait_round(2, "trains").values()} == {"n0/0", "n0/3"}
    assert [(line["slot"], line["kind"]) for line in job.log("recovered")] == [
        ("n0/1", "health_check"),
        ("n0/2", "health_check"),
    ]
    assert all(line["from_replicas"] == [1] for line in job.log("rescue"))

    gpus.needs_reset(3)
    gpus.xid(3, NEW_RECOVERY_ACTION)
    job.wait_log("not_moved", "hot spare")
    job.wait_log("node_health", "is committed")
    job.signal_agent()
    job.wait_end()
    job.assert_rounds(3)
    assert "GPU 3 needs a reset" in job.log("ended")[0]["text"]
