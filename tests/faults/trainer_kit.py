"""Building blocks of the test trainers. Only trainers import this module.

A trainer appends its events to a shared file as JSON lines with its process, slot, round, rank and monotonic time. It
trains until the test releases it. Tests therefore synchronise on events, never on durations.
"""

import atexit
import gc
import importlib
import os
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from events_and_flags import FOLDER, append, has_flag, set_flag

import perdure

# torch has a million objects, and the suite starts thousands of short-lived trainers. Skip most garbage collection.
gc.set_threshold(100_000)
atexit.register(gc.freeze)

LIMIT_S = 60.0
STEP_S = 0.004
STEPS_OF_A_ROUND = 100_000
"""Step numbers increase across rounds, because perdure stops a job that always fails at the same step."""

_step = 0
"""The latest step. A rank repeats its ping while it waits for the test."""

Fault = Callable[[perdure.Round, int], object]


def emit(event: str, round: perdure.Round | None = None, **more: Any) -> None:
    """Record an event for the test."""
    about = {} if round is None else {"round": round.index, "rank": round.rank, "world": round.world_size}
    append(event, **about, **more)


def own_multiprocessing_directory() -> None:
    """Create multiprocessing's temporary directory, so that children share it and this process removes it at exit.

    A DataLoader worker otherwise creates its own when it first sends a tensor. PyTorch does not wait for the sending
    thread when it shuts a worker down, so a directory created at that moment is left behind, also without perdure.
    """
    importlib.import_module("multiprocessing.util").get_temp_dir()


def wait_flag(name: str, round: perdure.Round | None = None) -> None:
    """Wait for the flag `name`. If `round` is given, keep pinging so that the wait is not taken for a hang."""
    end = time.monotonic() + LIMIT_S
    while not has_flag(name):
        if time.monotonic() > end:
            raise TimeoutError(f"the flag {name!r} was not set within {LIMIT_S} s")
        if round is not None:
            round.ping(_step)
        time.sleep(STEP_S)


def run(
    fault: Fault | None = None,
    *,
    enter: Callable[[perdure.Round], object] | None = None,
    leave: Callable[[perdure.Round], object] | None = None,
    gloo: bool = False,
    together: bool = True,
) -> None:
    """Train in a resilient function until the test sets the flag `release`.

    `enter` is called at the start of each round and `leave` before the function returns. `fault` is called in every
    step, with the step number within the round, starting at 1. With `gloo`, every step runs an all_reduce. With
    `together`, the first step waits until all ranks are in the function.
    """

    if gloo:
        importlib.import_module("torch.distributed")  # before the restart barrier, like a real trainer

    @perdure.resilient
    def train(round: perdure.Round) -> None:
        global _step
        _step = round.index * STEPS_OF_A_ROUND
        emit("entered", round)
        if enter is not None:
            enter(round)
        share = _gloo_step(round) if gloo else _lone_step
        if together:
            meet(round)
        for step in range(1, STEPS_OF_A_ROUND):
            _step = round.index * STEPS_OF_A_ROUND + step
            round.ping(_step)
            if fault is not None:
                fault(round, step)
            if share():
                break
        if leave is not None:
            leave(round)
        emit("returned", round)

    train()
    emit("left")


def meet(round: perdure.Round) -> None:
    """Wait until every rank of the round is here."""
    set_flag(f"in-{round.index}-{round.rank}")
    for rank in range(round.world_size):
        wait_flag(f"in-{round.index}-{rank}", round)


def step_together(round: perdure.Round, step: int) -> None:
    """Block like a collective until all ranks have reached `step`. A rank that has left blocks the others."""
    path = FOLDER / f"steps-{round.index}"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.pwrite(descriptor, step.to_bytes(8, "little"), round.rank * 8)
        end = time.monotonic() + LIMIT_S
        while True:
            there = os.pread(descriptor, round.world_size * 8, 0)
            steps = [int.from_bytes(there[at : at + 8], "little") for at in range(0, len(there), 8)]
            if len(steps) == round.world_size and min(steps) >= step:
                return
            if time.monotonic() > end:
                raise TimeoutError(f"not all ranks have come to step {step} within {LIMIT_S} s: {steps}")
            time.sleep(0.0005)
    finally:
        os.close(descriptor)


def _lone_step() -> bool:
    time.sleep(STEP_S)
    return has_flag("release")


def _gloo_step(round: perdure.Round) -> Callable[[], bool]:
    """Initialise gloo and return a step function that returns True on all ranks together after the release."""
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=30))
    emit("connected", round)

    def step() -> bool:
        time.sleep(STEP_S)
        flag = torch.tensor([1.0 if has_flag("release") else 0.0, 1.0])
        dist.all_reduce(flag)
        if flag[1] != round.world_size:
            raise ValueError(f"an all_reduce over {round.world_size} ranks counted {flag[1]}")
        return bool(flag[0])

    return step
