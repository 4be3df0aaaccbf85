"""A script's own variables and timeouts for NCCL's watchdog are corrected, also after `perdure set`."""

import subprocess

import pytest

from ..faults.harness import PERDURE

TRAINER = """
import os, time
from datetime import timedelta
import torch, torch.distributed as dist
import perdure

@perdure.resilient
def train(round):
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
    device = own_gpu()
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device, timeout=timedelta(seconds=100))
    groups = [
        dist.group.WORLD,
        dist.split_group(split_ranks=[[0, 1]], timeout=timedelta(seconds=110)),
        dist.new_group(timeout=timedelta(hours=2)),
    ]

    def timeouts():
        return [group._get_backend(device).options._timeout.total_seconds() for group in groups]

    emit("created", round, mode=os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"], timeouts=timeouts())
    while 300 in timeouts():
        time.sleep(0.05)
    emit("raised", round, timeouts=timeouts())

train()
"""


@pytest.mark.fault
def test_the_watchdog_never_acts_before_perdure(launch_on_gpus):
    job = launch_on_gpus(TRAINER, soft_timeout=120, hard_timeout=None, barrier_timeout=None)
    for event in job.wait_round(0, "created").values():
        assert event.more == {"mode": "0", "timeouts": [300, 300, 7200]}
    subprocess.run([PERDURE, "set", f"--run-dir={job.run_dir}", "soft_timeout=10m"], check=True, timeout=100)
    assert job.wait_end() == 0
    assert [event.more["timeouts"] for event in job.events("raised")] == [[1260, 1260, 7200]] * 2
    log = "\n".join(line["text"] for line in job.log("environment"))
    for text in ("replaces TORCH_NCCL_ASYNC_ERROR_HANDLING=3", "groups to 300 s", "groups to 1260 s"):
        assert log.count(text) == 1
    assert "groups to 300 s" not in job.output(), "a raised timeout needs no action"
