"""There is no DDP, because the optimizer averages the gradients, as those of nanochat and modded-nanogpt do.

The options `slow_batches` and `hanging_batch` name the steps in which rank 1 waits for its file server.
"""

import time

import compare_kit as kit
import torch
from varied_kit import STEPS, average, may_be_slow, train_step

import perdure


class AveragingSGD(torch.optim.Optimizer):
    def __init__(self, weights):
        super().__init__(weights, {"lr": 1.0})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            average(weight.grad)
            weight.div_(2).sub_(weight.grad)


def read_batch(step):
    if step in kit.OPTIONS.get("slow_batches", ()) and kit.is_first(f"was-slow-{step}"):
        time.sleep(16)
    if step == kit.OPTIONS.get("hanging_batch") and kit.is_first("has-hung"):
        time.sleep(3600)


torch.distributed.init_process_group("gloo")
model = kit.exact_model()
optimizer = may_be_slow(AveragingSGD(model.parameters()))
for step, _ in perdure.steps(STEPS, model=model, optimizer=optimizer):
    if kit.rank() == 1:
        read_batch(step)
    train_step(step, model, optimizer)
kit.report(model)
