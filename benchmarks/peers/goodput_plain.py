"""The training of `goodput.py` without any fault tolerance."""

import os
from collections.abc import Iterator
from itertools import count, repeat
from typing import Any

import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options


def batches(loader: Any) -> Iterator[Any]:
    if loader is None:
        yield from repeat(None)
    for epoch in count():
        loader.sampler.set_epoch(epoch)
        yield from loader


def main() -> None:
    options = parse_options()
    training = Training(options, Events(options.events), int(os.environ["RANK"]))
    dist.init_process_group("gloo")
    training.build()
    for step, batch in zip(training.steps_after(0), batches(training.loader), strict=False):
        training.forward(batch).backward()
        training.optimizer.step()
        training.finished(step)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
