"""A DDP training with one mistake of its author, for `mistakes.py`. Under torchrun, it saves by itself."""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import perdure

system, mistake, folder = sys.argv[1:]
STEPS = 40
SAVE_INTERVAL = 10
BAD_STEP = 28


def record(kind, **fields):
    if dist.get_rank() == 0:
        with Path(folder, "events.jsonl").open("a") as events:
            print(json.dumps({"kind": kind, "t": time.monotonic(), **fields}), file=events)


class Batches(torch.utils.data.Dataset):
    def __init__(self, rank):
        self.rank = rank

    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        if (mistake, index + 1, self.rank) == ("corrupt-sample", BAD_STEP, 1):
            raise OSError("image file is truncated")
        return torch.full((8, 4), (index + self.rank) / STEPS)


dist.init_process_group("gloo")
record("start")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
batches = Batches(dist.get_rank())
loader = torch.utils.data.DataLoader(batches, batch_size=None, num_workers=1, multiprocessing_context="fork")
if mistake == "typo-in-setup":
    model.trian()

if system == "perdure":
    steps = perdure.steps(STEPS, loader=loader, model=model, optimizer=optimizer)
else:
    steps = enumerate(loader, 1)
for step, batch in steps:
    optimizer.zero_grad()
    if (mistake, step) == ("typo-in-step", BAD_STEP):
        batch.flaot()
    if (mistake, step, dist.get_rank()) == ("large-batch", BAD_STEP, 1):
        torch.empty(1 << 60)
    if (mistake, step, dist.get_rank()) == ("breakpoint", BAD_STEP, 0):
        record("breakpoint")
        breakpoint()
    loss = model(batch).square().mean()
    loss.backward()
    time.sleep(0.05)
    optimizer.step()
    if (mistake, step) == ("typo-after-update", BAD_STEP):
        loss.itme()
    record("step", step=step)
    if system == "torchrun" and step % SAVE_INTERVAL == 0 and dist.get_rank() == 0:
        torch.save([step, model.state_dict(), optimizer.state_dict()], Path(folder, "checkpoint.pt"))
        record("saved", step=step)
dist.destroy_process_group()
