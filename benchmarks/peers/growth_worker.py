"""Worker for `growth.py`: times the calls that need a job, for one model, and writes their CPU seconds to a file.

Each round but the last ends with an exception, so that the next one has a checkpoint to restore.
"""

import json
import sys
from collections import defaultdict
from pathlib import Path

from growth_functions import give_gradients, trained
from growth_stopwatch import Stopwatch

import perdure

STARTING_STEPS = 8
"""The loop examines the whole state in its first steps."""
SAVED_STEP = STARTING_STEPS + 2
SAVE_S = 600.0

parameters = int(sys.argv[1])
result = Path(sys.argv[2])
stopwatches = defaultdict[str, Stopwatch](lambda: Stopwatch(result.parent))


def train_and_save(round: perdure.Round) -> None:
    entries = trained(parameters)
    loop = round.steps(**entries)
    steps = iter(loop)
    for step in range(1, SAVED_STEP + 2):
        part = "start" if step <= STARTING_STEPS else "step" if step <= SAVED_STEP else "checkpoint"
        with stopwatches[part]:
            next(steps)
        give_gradients(entries["model"])
        with stopwatches["start" if step <= STARTING_STEPS else "step"]:
            entries["optimizer"].step()
        if step == SAVED_STEP:
            loop.request_save()
    round.checkpointer.finish(SAVE_S)
    raise RuntimeError("the loop has saved")


def resume(round: perdure.Round) -> None:
    entries = trained(parameters)
    with stopwatches["resume"]:
        steps = iter(round.steps(**entries))
        step, _ = next(steps)
    assert step > SAVED_STEP, "the loop has restored nothing"
    raise RuntimeError("the loop has resumed")


def use_checkpointer(round: perdure.Round) -> None:
    state = trained(parameters)
    with stopwatches["restore"]:
        step = round.checkpointer.restore(state)
    assert step is not None
    with stopwatches["check"]:
        round.checkpointer.check(state)
    with stopwatches["update"]:
        with round.update(step + 1, state):
            state["optimizer"].step()
        round.ping(step + 1)
    with stopwatches["save"]:
        round.checkpointer.save(step + 1, state, last=True)
        round.checkpointer.finish(SAVE_S)


@perdure.resilient
def measure(round: perdure.Round) -> None:
    (train_and_save, resume, use_checkpointer)[round.index](round)
    result.write_text(json.dumps({part: stopwatch.cpu_s for part, stopwatch in stopwatches.items()}))


measure()
