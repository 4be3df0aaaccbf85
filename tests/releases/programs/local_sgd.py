"""Each rank trains its own copy of the model, and the ranks average their weights in every fourth step."""

import compare_kit as kit
import torch
from varied_kit import STEPS, average, may_be_slow, train_step

import perdure

torch.distributed.init_process_group("gloo")
model = kit.exact_model()
optimizer = may_be_slow(kit.exact_optimizer(model))
for step, _ in perdure.steps(STEPS, model=model, optimizer=optimizer):
    train_step(step, model, optimizer)
    if step % 4 == 0:
        average(model.weight.data)
kit.report(model)
