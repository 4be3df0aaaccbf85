"""An unmodified script that writes the CPU time of its step: 24 layers under DDP, a DataLoader and 50 collectives."""

import json
import os
import sys
import time
from pathlib import Path

out, steps, restarts = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
if int(os.environ["TORCHELASTIC_RESTART_COUNT"]) < restarts:
    sys.exit(3)

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

torch.set_num_threads(1)
dist.init_process_group("gloo")
layers = (layer for _ in range(24) for layer in (torch.nn.Linear(8, 8), torch.nn.LayerNorm(8)))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters())
times, began = [], time.process_time_ns()
for batch in torch.utils.data.DataLoader(torch.randn(4 * steps, 8), batch_size=4):
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    for _ in range(50):
        dist.all_reduce(loss.detach())
    times.append(-began + (began := time.process_time_ns()))
out.write_text(json.dumps(sorted(times)[steps // 10] / 1000))  # a low quantile, because other processes only add time
dist.barrier()
os._exit(0)
