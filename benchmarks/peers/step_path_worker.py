"""Worker for `step_path.py`: a tiny DDP training, whose rank 0 lists perdure's calls in one step."""

import json
import sys
from collections import Counter
from pathlib import Path
from types import FrameType

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import perdure

TRACED_STEPS = range(40, 45)
"""The first steps have further checks. Of these steps the shortest counts, because some work depends on the clock."""


def count_call(frame: FrameType, event: str, argument: object) -> None:
    module = frame.f_globals.get("__name__", "")
    code = frame.f_code
    if event == "call" and module.startswith("perdure."):
        traces[-1][f"{module}:{code.co_qualname}"] += 1


if __name__ == "__main__":
    traces: list[Counter[str]] = []
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    samples = torch.randn(400, 4)
    loader = DataLoader(samples, batch_size=2, sampler=DistributedSampler(samples))
    for step, batch in perdure.steps(TRACED_STEPS.stop, model=model, optimizer=optimizer, loader=loader):
        sys.setprofile(None)
        if step in TRACED_STEPS:
            traces.append(Counter())
            sys.setprofile(count_call)
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    if dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(json.dumps(min(traces, key=Counter.total)))
