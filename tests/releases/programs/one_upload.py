"""Local SGD with an update in every second step. After step 8, rank 0 uploads a file for 40 s.

The count of tokens is no state, because it is 0 after each update, and a save waits for an update.
"""

import time

import compare_kit as kit
import torch
from varied_kit import average

import perdure

torch.distributed.init_process_group("gloo")
model = kit.exact_model()
optimizer = kit.exact_optimizer(model)
tokens = 0
for step, _ in perdure.steps(32, model=model, optimizer=optimizer):
    kit.begin_step(step)
    kit.exact_loss(model).backward()
    tokens += int(torch.randint(2, 9, ()))
    if step % 2 == 0:
        model.weight.grad *= tokens
        optimizer.step()
        optimizer.zero_grad()
        tokens = 0
    if step % 8 == 0:
        average(model.weight.data)
    if (kit.rank(), step) == (0, 8) and kit.is_first("has-uploaded"):
        time.sleep(40)
kit.report(model)
