"""Worker for `validation.py`: after an ordinary fault, rank 1 produces three corrupted results.

The first occurs once, the second on one device, and the third on every device. Each round resumes at the step where the
previous one ended, as if every step were checkpointed.
"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events

import perdure

STEP_S = 0.1
FAILS, ONCE, ON_ONE_DEVICE, EVERYWHERE = 3, 6, 9, 12
"""The step of each injected fault."""


def is_wrong(step: int, runs: int, slot: str) -> bool:
    return (step == ONCE and runs == 1) or (step == ON_ONE_DEVICE and slot == "1") or step == EVERYWHERE


@perdure.resilient
def train(round: perdure.Round, events: Events, begin: dict[str, int]) -> None:
    slot = os.environ["PERDURE_SLOT"].rpartition("/")[2]
    dist.init_process_group("gloo")
    furthest = torch.tensor(begin["step"])
    dist.all_reduce(furthest, op=dist.ReduceOp.MAX)  # a hot spare does not know the current step
    data = iter(range(1_000_000))
    for step in range(int(furthest), 2 * EVERYWHERE):
        begin["step"] = step
        events.emit("step", step=step, round=round.index, rank=round.rank, wall=time.time())
        if step == FAILS and round.index == 0:
            begin["step"] += 1
            if round.rank == 1:
                raise OSError("ordinary fault")
        for runs, _ in enumerate(round.replayable(step, data, torch.nn.Module()), 1):
            time.sleep(STEP_S)
            wrong = round.rank == 1 and is_wrong(step, runs, slot)
            if wrong:
                events.emit("wrong", step=step, wall=time.time())
            round.validate("loss", float("nan") if wrong else 1.0)
        round.ping(step)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=Path, required=True)
    options = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))
    slot = int(os.environ["PERDURE_SLOT"].rpartition("/")[2])
    os.sched_setaffinity(0, {cores[slot % len(cores)]})  # so neighbours are on different devices
    torch.set_num_threads(1)
    train(Events(options.events), {"step": 0})


if __name__ == "__main__":
    main()
