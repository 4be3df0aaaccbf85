"""Worker for `validation.py`: alternates the result checks of perdure and Megatron-LM in a healthy job.

Steps contain only the checks, so their duration is the overhead: saving the state for a rerun, checking each
microbatch, and agreeing between ranks. Rank 0 reports, in microseconds per step and for each block, the median wall
time and the CPU time, which is barely affected by other processes.
"""

import argparse
import json
import statistics
import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from time import perf_counter_ns, process_time_ns
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import perdure
from perdure.integrations.megatron import rerun_state_machine as ours_for_megatron

MICROBATCHES = 8
LAYERS = 48

Step = Callable[[], None]


class Layer(nn.Module):
    """Has the parameters and buffer of a transformer layer, but tiny, because their size does not affect the checks."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))
        self.norm = nn.ModuleList(nn.LayerNorm(4) for _ in range(2))
        self.register_buffer("frequencies", torch.ones(4))


def replayable(round: perdure.Round) -> Step:
    module = nn.ModuleList(Layer() for _ in range(LAYERS))
    data, steps, loss = iter(count()), count(), torch.tensor(2.0)

    def step() -> None:
        for batches in round.replayable(next(steps), data, module):
            for _ in range(MICROBATCHES):
                next(batches)
                round.validate("loss", loss)

    return step


def megatron_style_step(module: Any) -> Step:
    """Return a step that checks each loss for NaN and infinity, like Megatron's `train_step` and `loss_func`."""
    module.initialize_rerun_state_machine(mode=module.RerunMode.VALIDATE_RESULTS)
    machine = module.get_rerun_state_machine()
    data, loss = module.RerunDataIterator(iter(count())), torch.tensor(2.0)

    def step() -> None:
        while machine.should_run_forward_backward(data):
            for _ in range(MICROBATCHES):
                next(data)
                for reject in (torch.isnan, torch.isinf):
                    machine.validate_result(loss, reject, message="loss", tolerance=0.0, fatal=True)
        machine.should_checkpoint_and_exit()

    return step


def import_megatron(folder: str) -> Any:
    """Import Megatron's rerun state machine, patched to use CPU tensors and no CUDA RNG state."""
    sys.path.insert(0, folder)
    from megatron.core import rerun_state_machine as megatron

    def reduce_any(machine: Any, value: bool | list[bool]) -> bool | tuple[bool, ...]:
        flags = torch.tensor(value if isinstance(value, list) else [value], dtype=torch.int32)
        dist.all_reduce(flags)
        found = tuple(flag > 0 for flag in flags.tolist())
        return found if isinstance(value, list) else found[0]

    megatron.RerunStateMachine._reduce_any = reduce_any
    if not torch.cuda.is_available():
        torch.cuda.get_rng_state = lambda *_: torch.empty(0)
        torch.cuda.current_device = lambda: 0
    return megatron


def measure(steps: dict[str, Step], blocks: int, calls: int) -> Iterator[dict[str, tuple[float, float]]]:
    """Yield each side's wall time and CPU time per step, for each block."""
    for block in range(blocks + 1):
        found: dict[str, tuple[float, float]] = {}
        for name, step in steps.items():
            spent: list[int] = []
            worked = process_time_ns()
            for _ in range(calls):
                began = perf_counter_ns()
                step()
                spent.append(perf_counter_ns() - began)
            found[name] = statistics.median(spent) / 1000, (process_time_ns() - worked) / calls / 1000
        if block:  # the first block is a warm-up
            yield found


@perdure.resilient
def train(round: perdure.Round, options: argparse.Namespace) -> None:
    dist.init_process_group("gloo")
    steps = {"replayable": replayable(round), "drop-in": megatron_style_step(ours_for_megatron)}
    if options.megatron:
        steps["megatron"] = megatron_style_step(import_megatron(options.megatron))
    found = list(measure(steps, options.blocks, options.calls))
    if round.rank == 0:
        options.out.write_text(json.dumps(found))
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--blocks", type=int, required=True)
    parser.add_argument("--calls", type=int, required=True, help="steps per side in each block")
    parser.add_argument("--megatron", default="", help="directory with megatron-core")
    options = parser.parse_args()
    torch.set_num_threads(1)
    train(options)


if __name__ == "__main__":
    main()
