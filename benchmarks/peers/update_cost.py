"""Measure the time that `round.steps` spends in each step, which is smaller than the noise of `goodput.py`.

    perdure run --nproc 2 --save $(mktemp -d) --save-interval 1000000 benchmarks/peers/update_cost.py [LAYERS WIDTH]

The default model is that of `goodput.py`. With `146 160`, it has as many tensors as a Llama with 32 layers. The ranks
really train, because perdure's code runs faster in a tight loop than with cold caches.
"""

import sys
from statistics import mean, median
from time import perf_counter, sleep

import torch
import torch.distributed as dist
from torch import nn

import perdure

STEPS, WARM_UP, WAIT_S = 100, 40, 0.06


@perdure.resilient
def train(round: perdure.Round, layers: int = 4, width: int = 1000) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    blocks = (each for _ in range(layers) for each in (nn.Linear(width, width), nn.GELU(), nn.Dropout(0.1)))
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*blocks), gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    gates: list[float] = []
    boundaries: list[float] = []
    since = perf_counter()
    optimizer.register_step_pre_hook(lambda *_: gates.append(perf_counter() - since))  # runs after perdure's hook
    for _ in round.steps(STEPS, model=model, optimizer=optimizer):
        boundaries.append(perf_counter() - since)
        optimizer.zero_grad()
        loss = model(torch.randn(4, width)).square().mean()
        sleep(WAIT_S)
        loss.backward()
        since = perf_counter()
        optimizer.step()
        since = perf_counter()
    for name, times in (("before the update", gates[WARM_UP:]), ("at the step boundary", boundaries[WARM_UP:])):
        print(f"rank {round.rank}, {name}: median {1e3 * median(times):.2f} ms, mean {1e3 * mean(times):.2f} ms")
    # The other ranks' times include their wait for the slowest one, which the next backward pass would have had anyway.
    shortest = torch.tensor(gates[WARM_UP:])
    dist.all_reduce(shortest, dist.ReduceOp.MIN)
    if round.rank == 0:
        print(f"the last rank to arrive, before the update: mean {1e3 * shortest.mean():.2f} ms")
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # the gradients of a deep model vanish
    train(*map(int, sys.argv[1:]))
