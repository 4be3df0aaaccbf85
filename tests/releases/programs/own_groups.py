"""The process group is bound to a GPU, and each rank twice creates a group of itself alone, as Megatron-FSDP does."""

import os
import time

import compare_kit as kit
import torch
import torch.distributed as dist

import perdure

STALL_S = 50

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
model = kit.exact_model().to(device)
result = "prompt"
for step, _ in perdure.steps(12, model=model):
    kit.begin_step(step)
    dist.all_reduce(torch.ones(1, device=device))
    if step in (9, 11):
        began = time.monotonic()
        dist.all_reduce(torch.ones(1, device=device), group=dist.new_group([kit.rank()]))
        if time.monotonic() - began > STALL_S:
            result = "stalled"
kit.report(result)
