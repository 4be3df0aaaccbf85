"""Trains with DDP in perdure's loop, and writes each rank's weights. Rank 1 dies once if the file `kill` exists."""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import perdure

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
dataset = TensorDataset(torch.randn(64, 8), torch.randn(64, 1))
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=4, sampler=sampler)
layers = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())

for epoch, batches in perdure.epochs(4, loader=loader, model=model, optimizer=optimizer):
    sampler.set_epoch(epoch)
    for index, (inputs, targets) in enumerate(batches):
        if (rank, epoch, index) == (1, 2, 3) and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()

weights = torch.nn.utils.parameters_to_vector(model.parameters())
Path(f"weights-{rank}").write_bytes(weights.detach().numpy().tobytes())
dist.destroy_process_group()
