"""A training script with a resilient function and `round.steps`, which restarts in process.

python trainer.py MODEL DEVICE STEPS STEP_S TRACE
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import perdure
from tests.nemesis.warm_starts import fork_helpers_of_rank
from tests.nemesis.workload import WIDTH, Trace, bits_of, build_model, join_ranks, run_step


def run_steps(round, trace, kind, device, steps, step_s):
    model = build_model(kind, device, nn.Tanh())
    data = torch.randn(100 * round.world_size, WIDTH)
    torch.manual_seed(round.rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.99)
    loader = DataLoader(data, 2, sampler=DistributedSampler(data))
    for step, batch in round.steps(steps, model=model, optimizer=optimizer, scheduler=scheduler, loader=loader):
        run_step(round, trace, step, step_s, model, optimizer, batch.to(device))
        scheduler.step()
    trace.note(round, "end", steps + 1, bits_of(model.parameters()))


def main():
    kind, device_type, steps, step_s, trace_path = sys.argv[1:]
    fork_helpers_of_rank()
    trace = Trace(trace_path)
    trace.note_boundaries()

    @perdure.resilient
    def train(round):
        with trace.noting_round(round):
            run_steps(round, trace, kind, join_ranks(round, device_type), int(steps), float(step_s))

    train()


if __name__ == "__main__":
    main()
