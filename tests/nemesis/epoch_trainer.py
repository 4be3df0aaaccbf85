"""A training script like the README's: `perdure.epochs` without a decorator, so each round has new processes.

    python epoch_trainer.py MODEL DEVICE STEPS STEP_S TRACE

The parameters depend on attributes that training changes, and on a variable that each epoch creates.
"""

import math
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import perdure
from tests.nemesis.schedule import EPOCH_STEPS
from tests.nemesis.workload import WIDTH, Trace, bits_of, build_model, join_ranks, run_step


class AdaptiveTanh(nn.Module):
    """An activation whose state is in plain attributes, which `state_dict` leaves out."""

    def __init__(self):
        super().__init__()
        self.calls = 0
        self.gain = 1.0

    def forward(self, inputs):
        self.calls += 1
        return torch.tanh(inputs * (self.gain + self.calls % 7 / 100))


def run_epochs(round, trace, kind, device, epochs, step_s):
    activation = AdaptiveTanh()
    model = build_model(kind, device, activation)
    data = torch.randn(2 * EPOCH_STEPS * round.world_size, WIDTH)
    torch.manual_seed(round.rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, 2, sampler=sampler)
    for epoch, batches in perdure.epochs(epochs, model=model, optimizer=optimizer, scheduler=scheduler, loader=loader):
        sampler.set_epoch(epoch)
        total_loss = 0.0
        for step, batch in enumerate(batches, epoch * EPOCH_STEPS + 1):
            total_loss += run_step(round, trace, step, step_s, model, optimizer, batch.to(device)).item()
        activation.gain = 1 + total_loss / 100
        scheduler.step()
    trace.note(round, "end", epochs * EPOCH_STEPS + 1, bits_of(model.parameters()))


def main():
    kind, device_type, steps, step_s, trace_path = sys.argv[1:]
    trace = Trace(trace_path)
    trace.note_boundaries()
    round = perdure.current_round()
    epochs = math.ceil(int(steps) / EPOCH_STEPS)
    with trace.noting_round(round):
        run_epochs(round, trace, kind, join_ranks(round, device_type), epochs, float(step_s))


if __name__ == "__main__":
    main()
