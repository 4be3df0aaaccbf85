"""`perdure.epochs` with loader workers. The weights also depend on a local variable and on the count of `enumerate`."""

import torch
import torch.distributed as dist
from framework_kit import enter_directory, finish, reach
from rows import Rows, layers
from torch.utils.data import DataLoader, DistributedSampler

import perdure


def main():
    enter_directory()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(layers())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    sampler = DistributedSampler(Rows())
    loader = DataLoader(Rows(), 2, sampler=sampler, num_workers=2)
    step = 0
    for epoch, batches in perdure.epochs(2, loader=loader, model=model, optimizer=optimizer, step=step):
        sampler.set_epoch(epoch)
        for index, batch in enumerate(batches):
            step += 1
            reach("step", step)
            optimizer.zero_grad()
            model(batch["x"] + index / step).square().mean().backward()
            optimizer.step()
    finish(model, draws=False)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
