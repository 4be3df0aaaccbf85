"""Random windows of a token array, tied weights, a computed learning rate, micro-steps, and an evaluation on rank 0."""

import math
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

import perdure
from perdure.tests.rehearsals import toy

TOKENS = toy.tokens(500)


def sample_windows():
    windows = TOKENS.unfold(0, 9, 1)[torch.randint(490, (2,))]
    return windows[:, :-1], windows[:, 1:]


@perdure.resilient
def train(round):
    dist.init_process_group("gloo")
    torch.manual_seed(1337 + round.rank)
    raw = nn.Sequential(nn.Embedding(20, 8), nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), nn.Linear(8, 20))
    raw[2].weight = raw[0].weight
    optimizer = torch.optim.AdamW(raw.parameters(), betas=(0.9, 0.95))
    model, began = DDP(raw), time.time()
    for step, _ in round.steps(600_000, model=raw, optimizer=optimizer):
        optimizer.param_groups[0]["lr"] = 0.01 * min(step / 5, math.cos(step / 600_000))
        if step % 5 == 0 and round.rank == 0:
            raw.eval()
            x, y = sample_windows()
            print("validation", F.cross_entropy(raw(x).mT, y).item(), time.time() - began)
            raw.train()
        for micro in range(2):
            model.require_backward_grad_sync = micro == 1
            x, y = sample_windows()
            (F.cross_entropy(model(x).mT, y) / 2).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)


if __name__ == "__main__":
    train()
