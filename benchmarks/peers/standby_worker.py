"""Worker for `standby.py`: reports how long perdure holds up each step, at the boundary and before the update."""

import sys
import time
from pathlib import Path

import torch
from events import Events
from step_cost_worker import SHAPES, ConstantGradients

import perdure

shape, steps, wait_s, events_file = sys.argv[1:]
events = Events(Path(events_file))
update_times: list[float] = []


class TimedAdamW(torch.optim.AdamW):
    """Notes when the update begins, which is after all hooks."""

    def step(self) -> None:
        update_times.append(time.monotonic())
        super().step()


if shape == "large":
    model = torch.nn.ParameterList(torch.zeros(1_000_000) for _ in range(40))
else:
    model = SHAPES[shape]()["model"]
optimizer = TimedAdamW(model.parameters(), fused=True)
ended_at = time.monotonic()
for step, _ in perdure.steps(int(steps), model=model, optimizer=optimizer):
    boundary_s = time.monotonic() - ended_at
    optimizer.zero_grad()
    ConstantGradients.apply(*model.parameters()).backward()
    time.sleep(float(wait_s))
    called_at = time.monotonic()
    optimizer.step()
    events.emit(
        "step",
        step=step,
        held_s=boundary_s + update_times[-1] - called_at,
        step_s=time.monotonic() - ended_at,
        interval=perdure.current_round().checkpointer.saver.standbys.outlook.steps,
    )
    ended_at = time.monotonic()
