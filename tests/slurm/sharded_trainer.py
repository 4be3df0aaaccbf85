"""Trains with FSDP2 on GPUs until the file `last-step` exists and that step is done. It also runs under torchrun."""

import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import perdure

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
torch.manual_seed(0)
model = fully_shard(nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 8)).to(device))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(dist.get_rank())


def is_last(step):
    path = Path("last-step")
    if not path.exists():
        time.sleep(1)  # the job may wait a minute for Slurm's news
    flag = torch.tensor(float(path.exists() and step >= int(path.read_text() or 0)), device=device)
    dist.all_reduce(flag)
    return bool(flag.item())


for step, _ in perdure.steps(100_000, model=model, optimizer=optimizer):
    model(torch.randn(4, 8, device=device)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    with open(f"steps-{dist.get_rank()}", "a") as file:
        print(step, os.environ.get("SLURMD_NODENAME"), file=file)
    if is_last(step):
        break

weights = torch.cat([parameter.full_tensor().flatten() for parameter in model.parameters()])
if dist.get_rank() == 0:
    Path("bits").write_text(hashlib.sha256(weights.detach().cpu().numpy().tobytes()).hexdigest())
dist.destroy_process_group()
