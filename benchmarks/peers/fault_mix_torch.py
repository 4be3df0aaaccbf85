"""The trainer of fault_mix.py for DDP, FSDP2 and HSDP. Without faults it is the reference, and runs a plain loop."""

import os

import torch
import torch.distributed as dist
from fault_mix_injection import Injector, parse_arguments
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import perdure

WIDTH = 256


def build_model(layout: str) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, 8)).cuda()
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if layout == "fsdp2":
        return fully_shard(model)
    mesh = init_device_mesh("cuda", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
    return fully_shard(model, mesh=mesh)


def main() -> None:
    options = parse_arguments()
    injector = Injector(options)
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    model = build_model(options.layout)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    torch.manual_seed(1 + dist.get_rank())

    def train(step: int) -> None:
        injector.begin_step(step)
        optimizer.zero_grad()
        loss = (model(torch.randn(4, WIDTH, device=device)) - 1).square().mean()
        injector.before_backward(step)
        loss.backward()
        optimizer.step()
        injector.after_update(step)

    if options.faults:
        for step, _ in perdure.steps(options.steps, model=model, optimizer=optimizer):
            train(step)
    else:
        for step in range(1, options.steps + 1):
            train(step)
    injector.end(model.parameters())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
