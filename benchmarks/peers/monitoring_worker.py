"""A training loop whose rank 1 raises after each period of training, and which records its mean step time."""

import argparse
import itertools
import time
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events

import perdure


@perdure.resilient
def train(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    stamp = {"round": round.index, "rank": round.rank, "world_size": round.world_size}
    events.emit("enter", **stamp)
    dist.init_process_group("gloo")
    weight, gradient = torch.rand(384, 384), torch.ones(1)
    dist.all_reduce(gradient)
    events.emit("collective", **stamp)
    began = time.monotonic()
    for step in itertools.count(1) if round.index < options.faults else ():
        for _ in range(4):
            weight @ weight
        dist.all_reduce(gradient)
        round.ping(round.index * 1_000_000 + step)
        if round.rank == 1 and (took_s := time.monotonic() - began) > options.seconds:
            events.emit("fault", step_ms=took_s / step * 1e3, **stamp)
            raise RuntimeError("injected")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--faults", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    torch.set_num_threads(1)
    train(options, Events(options.events))


if __name__ == "__main__":
    main()
