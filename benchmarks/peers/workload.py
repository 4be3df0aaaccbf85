"""The training function shared by all systems that have rounds, so that the systems differ in nothing else."""

import argparse
import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from events import Events

PING_INTERVAL_S = 0.02

Ping = Callable[[], None]


class Place(NamedTuple):
    """A worker's round, rank and world size."""

    round: int
    rank: int
    world_size: int


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--fault", choices=["exception", "sigkill", "hang"], required=True)
    parser.add_argument("--fault-rank", type=int, required=True)
    parser.add_argument("--faults", type=int, required=True, help="number of rounds that end with a fault")
    parser.add_argument("--quiet", type=float, required=True, help="train for 1 to 2 times this many seconds per round")
    parser.add_argument("--age", type=float, required=True, help="additional seconds before the first fault")


def work(place: Place, options: argparse.Namespace, events: Events, ping: Ping, store: dist.Store | None) -> None:
    """Run one round: join, run one collective, and train until the fault. Return if no faults are left."""
    stamp = {"round": place.round, "rank": place.rank, "world_size": place.world_size}
    events.emit("enter", **stamp)
    if store is None:
        dist.init_process_group("gloo")
    else:
        dist.init_process_group("gloo", store=store, rank=place.rank, world_size=place.world_size)
    ones = torch.ones(1)
    dist.all_reduce(ones)
    events.emit("collective", **stamp)
    ping()
    if place.round >= options.faults:
        dist.destroy_process_group()
        events.emit("return", **stamp)
        return

    # Let every rank finish the collective first. The random delay avoids a fixed phase relative to polling loops.
    quiet_until = time.monotonic() + options.quiet * (1.0 + random.Random(place.round).random())
    quiet_until += options.age if place.round == 0 else 0.0
    failing = place.rank == options.fault_rank
    while not (failing and time.monotonic() > quiet_until):
        ping()
        time.sleep(PING_INTERVAL_S)
    ping()
    events.emit("fault", **stamp)
    fail(options.fault)


def fail(fault: str) -> None:
    if fault == "exception":
        raise RuntimeError("injected")
    if fault == "sigkill":
        os.kill(os.getpid(), signal.SIGKILL)
    while True:  # hang: the interpreter keeps running but reports no progress
        time.sleep(0.005)
