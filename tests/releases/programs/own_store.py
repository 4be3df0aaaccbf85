"""Inference without a collective. Rank 0 serves the script's own store, and closes it while rank 1 still works."""

import os
import time
from pathlib import Path

import compare_kit as kit
import torch
import torch.distributed as dist

import perdure

port_file = Path(f"port.{os.environ['PERDURE_ROUND']}")
closed_file = Path(f"closed.{os.environ['PERDURE_ROUND']}")
if kit.rank() == 0:
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    Path("port").write_text(str(store.port))
    Path("port").rename(port_file)
else:
    kit.wait_for(port_file.exists)
    store = dist.TCPStore("127.0.0.1", int(port_file.read_text()))
dist.init_process_group("gloo", store=store, rank=kit.rank(), world_size=2)
del store

model = kit.exact_model().eval()
score = 0
for step, _ in perdure.steps(12, model=model, score=score):
    is_interrupted = step == kit.KILL_STEP and kit.KILL_ORDER.exists()
    kit.begin_step(step)
    if is_interrupted:
        time.sleep(600)  # nothing else keeps rank 0 from running ahead
    with torch.no_grad():
        score += step + int(kit.exact_loss(model))
    if (kit.rank(), step) == (1, 12):
        kit.wait_for(closed_file.exists, deadline_s=30)
dist.destroy_process_group()
kit.report(str(score))
closed_file.touch()
