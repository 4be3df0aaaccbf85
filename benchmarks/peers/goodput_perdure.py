"""The training of `goodput.py` under perdure. With `--rescue=0`, a fault returns to the last periodic checkpoint."""

import argparse

import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options

import perdure


def with_rescues(round: perdure.Round, training: Training) -> None:
    loop = round.steps(training.last_step, model=training.parallel, optimizer=training.optimizer)
    done = loop.step
    for step, _ in loop:
        if step == done + 1:
            training.report("restored", step=done)
        training.forward().backward()
        training.optimizer.step()
        training.finished(step)
    if done == training.last_step:
        training.report_weights(done)


def without_rescues(round: perdure.Round, training: Training) -> None:
    state = perdure.exact_state(model=training.parallel, optimizer=training.optimizer)
    for step in training.steps_after(round.checkpointer.restore(state) or 0):
        training.forward().backward()
        training.optimizer.step()
        training.finished(step)
        round.ping(step)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state)


@perdure.resilient
def train(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    training = Training(options, events, round.rank)
    dist.init_process_group("gloo")
    training.build()
    (with_rescues if options.rescue else without_rescues)(round, training)
    dist.destroy_process_group()


if __name__ == "__main__":
    parsed = parse_options(rescue=int)
    train(parsed, Events(parsed.events))
