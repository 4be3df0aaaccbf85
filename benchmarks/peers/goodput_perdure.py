"""The training of `goodput.py` under perdure, as a resilient function."""

import argparse

import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options

import perdure


@perdure.resilient
def train(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    training = Training(options, events, round.rank)
    dist.init_process_group("gloo")
    training.build()
    loop = round.steps(
        training.last_step, model=training.parallel, optimizer=training.optimizer, loader=training.loader
    )
    done = loop.step
    for step, batch in loop:
        if step == done + 1:
            training.report("restored", step=done)
        training.forward(batch).backward()
        training.optimizer.step()
        training.finished(step)
    dist.destroy_process_group()


if __name__ == "__main__":
    parsed = parse_options()
    train(parsed, Events(parsed.events))
