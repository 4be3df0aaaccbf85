"""With NCCL, a rank that has joined takes no part in the vote. Another world size continues the training."""

import pytest

pytestmark = [pytest.mark.fault, pytest.mark.release]

SCRIPT = """
import torch, torch.distributed as dist
from torch import nn

device = own_gpu()
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4).to(device))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for epoch, loader in perdure.epochs(3, loader=range(3 + 2 * dist.get_rank()), model=model, optimizer=optimizer):
    with model.join():
        for _ in loader:
            optimizer.zero_grad()
            model(torch.randn(2, 4, device=device)).square().mean().backward()
            optimizer.step()
"""


def test_only_the_steps_of_all_ranks_are_saved(launch_on_gpus, tmp_path):
    options = {"framework": "loop", "save": tmp_path / "saves", "save_interval": 2, "on_busy": "wait"}
    for nproc, steps in ((2, [2, 5, 6, 10]), (1, [12, 13])):
        job = launch_on_gpus(SCRIPT, nproc=nproc, exit_interval=10, max_restarts=0, **options)
        assert job.wait_end() == 0, job.output()
        saved = {line["step"] for line in job.log("checkpoint")}
        assert saved.issuperset(steps)
        assert saved.isdisjoint([3, 4, 8, 9])
