"""The batches come from a generator, which gets a new value by `send`, as in modded-nanogpt."""

import itertools

import compare_kit as kit
import torch

import perdure


def read_batches(scale):
    for position in itertools.count():
        scale = (yield position * scale) or scale


torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = kit.exact_optimizer(model)
batches = read_batches(2)
for step, _ in perdure.steps(12, model=model, optimizer=optimizer, batches=batches):
    kit.begin_step(step)
    optimizer.zero_grad()
    kit.exact_loss(model, batches.send(4 if step == 5 else None)).backward()
    optimizer.step()
kit.report(model)
