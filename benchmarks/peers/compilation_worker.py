"""The training of `compilation.py`: a transformer under DDP and Inductor. Rank 1 dies after its first round's steps."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events
from torch import nn
from torch._dynamo.utils import compilation_time_metrics, counters

import perdure

STEPS, WIDTH = 5, 128


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, activation="gelu", batch_first=True)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.layer(tokens)


def compiler_counts() -> dict[str, int]:
    """Return what Inductor has done in this process.

    `metrics.generated_kernel_count` would show nothing, because a cache hit adds the count of the stored graph to it.
    """
    return {
        "hits": counters["inductor"]["fxgraph_cache_hit"],
        "misses": counters["inductor"]["fxgraph_cache_miss"],
        "generated": len(compilation_time_metrics.get("Scheduler.codegen", ())),
        "built": len(compilation_time_metrics.get("compile_file", ())),
    }


def cpu_seconds() -> float:
    """Return the CPU time of this process and of the compilers that it has run."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


events = Events(Path(sys.argv[1]))
dist.init_process_group("gloo")
torch.manual_seed(0)
block = Block()
model = torch.compile(nn.parallel.DistributedDataParallel(block))
optimizer = torch.optim.AdamW(model.parameters())
for step, _ in perdure.steps(STEPS, model=block, optimizer=optimizer):
    current = perdure.current_round()
    if (current.index, current.rank, step) == (0, 1, STEPS):
        os.kill(os.getpid(), signal.SIGKILL)
    began = time.monotonic()
    began_cpu_s = cpu_seconds()
    optimizer.zero_grad()
    model(torch.randn(8, 64, WIDTH)).square().mean().backward()
    optimizer.step()
    place = {"round": current.index, "rank": current.rank, "node": os.environ["PERDURE_NODE"]}
    cpu_s = round(cpu_seconds() - began_cpu_s, 1)
    events.emit("step", seconds=time.monotonic() - began, cpu_s=cpu_s, **place, **compiler_counts())
dist.destroy_process_group()
