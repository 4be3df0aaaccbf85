"""Trains the GPT in perdure's loop, which restarts in new processes."""

import torch.distributed as dist
from gpt import set_up, train_step
from job_kit import OPTIONS, begin, finish

import perdure

if __name__ == "__main__":
    begin()
    loader, model, optimizer = set_up()
    for step, batch in perdure.steps(OPTIONS.steps, loader=loader, model=model, optimizer=optimizer):
        train_step(step, batch, model, optimizer)
    finish(model)
    dist.destroy_process_group()
