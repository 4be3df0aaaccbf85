"""DDP in `perdure.steps`."""

import compare_kit as kit
import torch
from varied_kit import STEPS, may_be_slow, train_step

import perdure

kit.print_on_rank_0()
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = may_be_slow(kit.exact_optimizer(model))
for step, _ in perdure.steps(STEPS, model=model, optimizer=optimizer):
    train_step(step, model, optimizer)
kit.report(model)
