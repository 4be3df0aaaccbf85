"""Every fifth step trains nothing. Rank 0 evaluates in it for 6 s, and all ranks then ask for a checkpoint."""

import time

import compare_kit as kit
import torch

import perdure

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = kit.exact_optimizer(model)
loop = perdure.steps(12, model=model, optimizer=optimizer)
for step, _ in loop:
    kit.begin_step(step)
    if step % 5 == 0:
        if kit.rank() == 0:
            with loop.evaluating():
                time.sleep(6)
        loop.request_save()
        continue
    optimizer.zero_grad()
    kit.exact_loss(model).backward()
    optimizer.step()
kit.report(model)
