"""Worker for `preemption.py`: trains in steps of fixed length and reports when each checkpoint is durable."""

import argparse
import time
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events

import perdure

BASELINE_SAVES = 4
"""Checkpoints before the signal. The first allocates the staging buffers and is left out of the baseline."""


@perdure.resilient
def train(round: perdure.Round, options: argparse.Namespace, events: Events) -> None:
    dist.init_process_group("gloo")
    ones = torch.ones(1)
    state = {f"weights.{round.rank}": torch.ones(options.mib << 18)}  # per-rank name: shared data is written once
    round.checkpointer.prepare(state)
    step = saves = 0
    while True:
        step += 1
        began = time.monotonic()
        time.sleep(options.step)
        dist.all_reduce(ones)  # keep the ranks in step
        round.ping(step)
        took = time.monotonic() - began
        if round.checkpointer.due(step):
            called = time.monotonic()
            saving = round.checkpointer.save(step, state)
            assert saving is not None, "the checkpoint was skipped"
            saving.wait()
            assert not saving.failures, saving.failures
            saves += 1
            seconds = time.monotonic() - called
            events.emit(
                "durable", rank=round.rank, step=step, step_s=took, save_s=seconds, calm=saves <= BASELINE_SAVES
            )
        if saves == BASELINE_SAVES:
            events.emit("ready", rank=round.rank)
            saves += 1
        if round.should_stop(step):
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--step", type=float, required=True, help="duration of a step in seconds")
    parser.add_argument("--mib", type=int, required=True, help="state size per rank in MiB")
    options = parser.parse_args()
    torch.set_num_threads(1)
    train(options, Events(options.events))


if __name__ == "__main__":
    main()
