"""Trains the GPT in a plain `for` loop, without perdure."""

import torch.distributed as dist
from gpt import set_up, train_step
from job_kit import OPTIONS, begin, finish

if __name__ == "__main__":
    begin()
    loader, model, optimizer = set_up()
    for step, batch in zip(range(1, OPTIONS.steps + 1), loader, strict=False):
        train_step(step, batch, model, optimizer)
    finish(model)
    dist.destroy_process_group()
