"""The trainer of recovery_time.py for DDP and FSDP2 on the CPU: a script with `perdure.steps` and no decorator."""

import argparse
import math

import torch
import torch.distributed as dist
from recovery_steps import ENDLESS, Steps
from torch import nn
from torch.distributed.fsdp import fully_shard

import perdure

LAYERS = 20
BYTES_PER_PARAMETER = 12
"""A weight and Adam's two moments."""


def build_layers(width: int) -> nn.Sequential:
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))


def build_sharded(width: int) -> nn.Module:
    """Build the model like a large one, of which each rank initializes only its shards."""
    with torch.device("meta"):
        model = build_layers(width)
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*model, model):
        fully_shard(part, mesh=mesh, reshard_after_forward=False)
    model.to_empty(device="cpu")
    for parameter in model.parameters():
        parameter.detach().to_local().uniform_(-(width**-0.5), width**-0.5)
    return model


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--state-mb", type=int, required=True)
    parser.add_argument("--sharded", action="store_true")
    options = parser.parse_args()
    width = math.isqrt(options.state_mb * 10**6 // (LAYERS * BYTES_PER_PARAMETER))
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    if options.sharded:
        model = build_sharded(width)
    else:
        model = nn.parallel.DistributedDataParallel(build_layers(width))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
    steps = Steps()
    for step, _ in perdure.steps(ENDLESS, model=model, optimizer=optimizer):
        steps.begin(step)
        optimizer.zero_grad()
        (model(torch.randn(1, width)) - 1).square().mean().backward()
        optimizer.step()
        steps.end(step)


if __name__ == "__main__":
    main()
