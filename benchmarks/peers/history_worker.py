"""A loop whose state has a list of records. Arguments: the job's directory, `dicts` or `tuples`, and the length."""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events

import perdure

STEPS = 7
folder, kind, length = sys.argv[1:]


def record(step):
    fields = {"step": step, "loss": 1 / (step + 1), "lr": 0.1}
    return fields if kind == "dicts" else tuple(fields.values())


dist.init_process_group("gloo")
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
history = [record(step) for step in range(int(length))]
for step, _ in perdure.steps(STEPS, model=model, optimizer=optimizer, history=history):
    if step == 1:
        began = time.thread_time()
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    history.append(record(len(history)))
    cpu_s = time.thread_time() - began if step else 0.0
Events(Path(folder) / "events.jsonl").emit("end", cpu_s=cpu_s)
