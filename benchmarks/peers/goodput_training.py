"""The training that `goodput.py` runs under every system, so that the systems differ in nothing else.

The model has four million parameters, which makes 48 MB with AdamW's moments. Each rank draws its batches and dropout
masks from its own random stream, so the final weights are right only if every rank's generator was restored.
"""

import argparse
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # the first optimizer imports this, which would take a hot spare a second
import xxhash
from events import Events
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

WIDTH, LAYERS, BATCH = 1000, 4, 4


def parse_options(**more: Any) -> argparse.Namespace:
    """Parse the options of all trainers. `more` gives the names and types of further ones."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--events", type=Path, required=True)
    parser.add_argument("--steps", type=int, nargs="+", required=True, help="report the weights after these steps")
    parser.add_argument("--wait", type=float, required=True, help="seconds that the forward pass waits")
    parser.add_argument("--checkpoints", type=Path, required=True)
    parser.add_argument("--interval", type=int, required=True, help="steps between checkpoints")
    for name, kind in more.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=kind, required=True)
    torch.set_num_threads(1)
    torch.serialization.set_crc32_options(False)  # speeds up the systems that use torch.save
    return parser.parse_args()


class Training:
    """One rank's model and optimizer. It reports each stage of its start and each finished step."""

    def __init__(self, options: argparse.Namespace, events: Events, rank: int) -> None:
        self.options, self.events, self.rank = options, events, rank
        self.last_step: int = max(options.steps)
        self.report("enter")

    def report(self, kind: str, **fields: Any) -> None:
        self.events.emit(kind, rank=self.rank, **fields)

    def build(self, parallelize: Callable[..., nn.Module] = DistributedDataParallel) -> None:
        """Build the model and the optimizer. Call this once the process group exists."""
        self.report("joined")
        torch.manual_seed(0)
        blocks = [(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Dropout(0.1)) for _ in range(LAYERS)]
        self.model = nn.Sequential(*(layer for block in blocks for layer in block))
        self.parallel = parallelize(self.model, gradient_as_bucket_view=True)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        torch.manual_seed(1 + self.rank)
        self.report("built")

    def steps_after(self, done: int) -> range:
        """Return the remaining steps. Call this once the state of step `done` is restored."""
        self.report("restored", step=done)
        self.report_weights(done)
        return range(done + 1, self.last_step + 1)

    def forward(self) -> Tensor:
        """Return the loss of the next batch. All random numbers of a step are drawn here."""
        self.optimizer.zero_grad()
        batch = torch.randn(BATCH, WIDTH)
        loss: Tensor = nn.functional.mse_loss(self.parallel(batch), batch)
        time.sleep(self.options.wait)  # stands for the time in which the host waits for a GPU
        return loss

    def finished(self, step: int) -> None:
        self.report("step", step=step)
        self.report_weights(step)

    def report_weights(self, step: int) -> None:
        if step in self.options.steps:
            digest = xxhash.xxh3_128()
            for parameter in self.model.parameters():
                digest.update(parameter.detach().numpy().data)
            self.report("weights", step=step, digest=digest.hexdigest())

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is equal on all ranks."""
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
