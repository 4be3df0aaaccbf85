"""The step of the five programs that the table varies. Their bits are the same on all machines. The options are:

steps: the length of the training, in whole epochs
accumulate: the number of steps for each update
slow_at: the place at which rank 0 is slow, in the step that is saved first
"""

import time

import compare_kit as kit
import torch.distributed as dist

STEPS = kit.OPTIONS.get("steps", 12)
ACCUMULATE = kit.OPTIONS.get("accumulate", 1)
SLOW_STEP = 5
SLOW_S = 15

_step = 0


def reach(place):
    is_slow = (place, _step, kit.rank()) == (kit.OPTIONS.get("slow_at"), SLOW_STEP, 0)
    if is_slow and kit.is_first("was-slow"):
        time.sleep(SLOW_S)


def may_be_slow(optimizer):
    """Add the place inside the optimizer's update."""
    optimizer.register_step_post_hook(lambda *_: reach("in_update"))
    return optimizer


def train_step(step, model, optimizer, batch=0):
    global _step
    _step = step
    kit.begin_step(step)
    reach("before_forward")
    loss = kit.exact_loss(model, batch)
    reach("before_backward")
    loss.backward()
    reach("before_update")
    if step % ACCUMULATE == 0:
        optimizer.step()
        optimizer.zero_grad()
    reach("after_update")


def average(tensor):
    dist.all_reduce(tensor.div_(dist.get_world_size()))
