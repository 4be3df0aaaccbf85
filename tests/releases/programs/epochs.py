"""DDP in `perdure.epochs`, with six steps in each epoch."""

import compare_kit as kit
import torch
from torch.utils.data import DataLoader, DistributedSampler
from varied_kit import STEPS, may_be_slow, train_step

import perdure

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = may_be_slow(kit.exact_optimizer(model))
samples = torch.arange(24.0).unsqueeze(1)
sampler = DistributedSampler(samples)
loader = DataLoader(samples, 2, sampler=sampler)
step = 0
for epoch, batches in perdure.epochs(STEPS // len(loader), loader=loader, model=model, optimizer=optimizer, step=step):
    sampler.set_epoch(epoch)
    for batch in batches:
        step += 1
        train_step(step, model, optimizer, batch)
kit.report(model)
