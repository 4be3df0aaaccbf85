"""The training of `goodput.py` under perdure, as a script without a decorator."""

import os

import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options

import perdure


def main() -> None:
    options = parse_options()
    training = Training(options, Events(options.events), int(os.environ["RANK"]))
    dist.init_process_group("gloo")
    training.build()
    loop = perdure.steps(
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
    main()
