"""DDP with batch norm, a distributed sampler, a meter, and the best accuracy so far."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler

import perdure
from perdure.tests.rehearsals import toy


class Meter:
    def __init__(self):
        self.total = self.count = 0

    def add(self, value):
        self.total += value
        self.count += 1


@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(round.rank)
    data, validation = toy.images(58), DataLoader(toy.images(8), 4)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    model = DDP(toy.convnet())
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=1e-4)
    losses, best = Meter(), {"correct": 0}
    loop = round.steps(epochs=90, loader=loader, model=model, optimizer=optimizer, best=best)
    for _, (images, labels) in loop:
        loss = F.cross_entropy(model(images), labels)
        losses.add(loss.item())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if loop.ends_epoch:
            model.eval()
            with torch.no_grad():
                correct = sum((model(x).argmax(1) == y).sum() for x, y in validation)
            dist.all_reduce(correct)
            best["correct"] = max(best["correct"], correct.item())
            model.train()


if __name__ == "__main__":
    train()
