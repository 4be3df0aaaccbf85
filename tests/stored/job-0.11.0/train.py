"""Wrote stored.tar.xz. README.md gives the commands.

With the file `fail-N` in the working directory, rank 1 fails once in step N. With `stop-N`, the job gets SIGUSR1 in step N.

All values are small multiples of a power of two, so that the result does not depend on the CPU or on torch's kernels.
"""
import copy, hashlib, os, random, signal, time
from pathlib import Path

import torch, torch.distributed as dist, perdure
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import recipe

STEPS = 40


class Rows(Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        return (torch.arange(4.0) + 4 * index) % 7


def cause_faults(step):
    if rank == 1 and os.path.exists(f"fail-{step}"):
        os.remove(f"fail-{step}")
        raise RuntimeError("a passing error")
    if rank == 0 and os.path.exists(f"stop-{step}"):
        os.kill(int(Path(f"stop-{step}").read_text()), signal.SIGUSR1)
        time.sleep(2)


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.Linear(4, 1, bias=False)
torch.nn.init.zeros_(model.weight)
loader = DataLoader(Rows(), 4, sampler=DistributedSampler(Rows()))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=1.0)
# The loop gets none of these.
average, generator, score, early = copy.deepcopy(model), random.Random(rank), 0, None
for step, batch in perdure.steps(STEPS, loader=loader, model=model, optimizer=optimizer):
    cause_faults(step)
    noise = torch.randint(3, (4, 4)) + generator.randrange(3)
    optimizer.zero_grad()
    model(recipe.SCALE * batch + noise).sum().backward()
    dist.all_reduce(model.weight.grad)
    optimizer.step()
    average.weight.data += model.weight.data
    score += step * int(noise.sum())
    if step == 2:
        early = copy.deepcopy(model)
    time.sleep(0.1)

result = [[each.weight[0].tolist() for each in (model, average, early)], score]
print(f"rank {rank} ends with {hashlib.sha256(repr(result).encode()).hexdigest()[:16]} {score}\n", end="", flush=True)
