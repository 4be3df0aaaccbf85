"""The training of `goodput.py` under perdure. With `--update=0`, a fault returns to the last periodic checkpoint."""

import argparse
from contextlib import nullcontext

import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options

import perdure


@perdure.resilient
def train(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    training = Training(options, events, round.rank)
    dist.init_process_group("gloo")
    training.build()
    state = perdure.exact_state(model=training.parallel, optimizer=training.optimizer)
    for step in training.steps_after(round.checkpointer.restore(state) or 0):
        training.forward().backward()
        with round.update(step, state) if options.update else nullcontext():
            training.optimizer.step()
        training.finished(step)
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)
    dist.destroy_process_group()


if __name__ == "__main__":
    parsed = parse_options(update=int)
    train(parsed, Events(parsed.events))
