"""DDP with a fault that a restart or a hot spare cures. The option `fault` names it:

import: in the first restart, an import fails on the node n1
faulty_gpu: one slot computes a NaN in step 10, and so leaves out the collectives of its update
"""

import os

import compare_kit as kit
import torch
import torch.distributed as dist

import perdure

FAULT = kit.OPTIONS["fault"]
FAULTY_STEP = 10
FAULTY_SLOT = "n0/1"

if FAULT == "import" and (os.environ["PERDURE_NODE"], os.environ["PERDURE_ROUND"]) == ("n1", "1"):
    import module_on_a_stale_mount  # noqa: F401

dist.init_process_group("gloo")
metrics = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(kit.exact_model())
optimizer = kit.exact_optimizer(model)
for step, _ in perdure.steps(12, model=model, optimizer=optimizer):
    kit.begin_step(step)
    if step == FAULTY_STEP - 2:
        perdure.current_round().checkpointer.finish()  # for the same reason as in `begin_step`
    dist.barrier(metrics)
    loss = kit.exact_loss(model)
    if (FAULT, step, os.environ["PERDURE_SLOT"]) == ("faulty_gpu", FAULTY_STEP, FAULTY_SLOT):
        loss = loss * torch.nan
    if loss.isfinite():
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.all_reduce(loss.detach(), group=metrics)
kit.report(model)
