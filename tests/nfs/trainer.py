"""A DDP trainer that waits after the steps in its arguments, until its own machine has the file /run/go-STEP."""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch._dynamo  # so that the hot spare and the fork server import it, and not each round's optimizer
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import perdure

dist.init_process_group("gloo")
torch.manual_seed(0)
dataset = torch.randn(256, 8)
loader = DataLoader(dataset, 8, sampler=DistributedSampler(dataset))
layers = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())

for step, batch in perdure.steps(60, loader=loader, model=model, optimizer=optimizer):
    finished = step - 1
    if str(finished) in sys.argv[1:]:
        Path(f"/run/at-{finished}").write_text(str(os.getpid()))
        while not Path(f"/run/go-{finished}").exists():
            time.sleep(0.5)
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()

weights = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
print(f"weights={hashlib.sha256(repr(weights).encode()).hexdigest()}", flush=True)
dist.destroy_process_group()
