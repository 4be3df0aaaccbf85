"""Measure the CPU time that rescues add to a step, in all threads of a rank.

    perdure run --nproc 2 --save /tmp/cost --save-interval 1000000 benchmarks/peers/update_cost.py

The first model is that of `goodput.py`, and the second has as many tensors as a Llama with 32 layers. The ranks use
equal data instead of DDP, whose threads would blur the result.
"""

from contextlib import nullcontext
from statistics import median
from time import process_time, thread_time

import torch
import torch.distributed as dist
from torch import nn

import perdure

STEPS = 100


def measure(round: perdure.Round, layers: int, width: int, *, rescues: bool) -> tuple[float, float]:
    """Return the seconds of a step that are not spent on training, and those of the optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    starts: list[float] = []
    updates: list[float] = []
    for step in range(1, STEPS + 1):
        starts.append(process_time())
        with round.update(step, state) if rescues else nullcontext():
            began = thread_time()
            optimizer.step()
            updates.append(thread_time() - began)
        round.ping(step)
        round.checkpointer.due(step)
    return median(starts[at + 1] - starts[at] - updates[at] for at in range(STEPS - 1)), median(updates)


@perdure.resilient
def train(round: perdure.Round, layers: int, width: int) -> None:
    dist.init_process_group("gloo")
    bare_s, _ = measure(round, layers, width, rescues=False)
    cost_s, update_s = measure(round, layers, width, rescues=True)
    if round.rank == 0:
        print(f"{2 * layers} parameters: rescues add {1e3 * (cost_s - bare_s):.2f} ms; AdamW {1e3 * update_s:.1f} ms")
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    train(4, 1000)
    train(146, 160)
