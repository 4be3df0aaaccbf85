"""The training of `goodput.py` without any fault tolerance."""

import os

import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options


def main() -> None:
    options = parse_options()
    training = Training(options, Events(options.events), int(os.environ["RANK"]))
    dist.init_process_group("gloo")
    training.build()
    for step in training.steps_after(0):
        training.forward().backward()
        training.optimizer.step()
        training.finished(step)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
