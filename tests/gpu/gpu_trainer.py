"""An ordinary trainer for cuda and NCCL, with one planned fault in each round. Ranks import it; tests do not.

Each round restores the last checkpoint, trains two steps, saves, and then meets its fault. The round after the last
fault trains again from the first step, without checkpoints, and reports the weights of both runs.
"""

import collections
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import ExitStack
from unittest import mock

import torch
import torch.distributed as dist
from gpu_kit import own_gpu
from torch import nn
from trainer_kit import emit, set_flag, wait_flag

import perdure

OWN_NCCL_ERROR = (
    "NCCL error in: NCCLUtils.cpp:94, unhandled cuda error (run with NCCL_DEBUG=INFO for details)\n"
    "ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\nCuda failure 2 'out of memory'"
)

BLOCKED_IN = {
    "collective": {"barrier"},
    "item": {"read_number"},
    "save": {"save", "synchronize"},
    "atomic": {"enter_atomic", "synchronize"},
    "finally": {"weights"},
    "before init": {"init_process_group", "await_ranks"},
    "eager init": {"init_process_group", "_new_process_group_helper"},
    "lazy init": {"_verify_param_shape_across_processes"},
}
"""For each place, the functions that are on the stack of the waiting ranks."""


class Training:
    """A model with dropout under DistributedDataParallel."""

    def __init__(self, round, device):
        torch.manual_seed(0)
        self.round, self.device = round, device
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.2), nn.Linear(4, 1)).to(device)
        self.parallel = nn.parallel.DistributedDataParallel(self.model, device_ids=[device.index])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        # Large enough to be written by one rank only, and not contiguous.
        self.visits = torch.zeros(512, 256, device=device).t()
        self.state = {"model": self.model, "visits": self.visits}

    def step(self, step):
        """Queue one step, and return without waiting for the GPU."""
        torch.manual_seed(step * 100 + self.round.rank)
        loss = self.parallel(torch.randn(8, 4, device=self.device)).square().mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.visits[step] += step
        return loss.detach()

    def save_by_itself(self):
        with self.round.atomic():
            torch.save(self.model.state_dict(), f"own-{self.round.index}-{self.round.rank}.pt")

    def weights(self):
        return [each.flatten().tolist() for each in (*self.model.parameters(), self.visits.sum(1))]


def strike(round, fault, device):
    """Fail in the way that `fault` names."""
    emit("strikes", round)
    if fault == "exception":
        raise ValueError(f"planned for round {round.index}")
    if fault == "nccl":
        raise dist.DistBackendError(OWN_NCCL_ERROR)
    if fault == "sigkill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "memory":
        torch.empty(1 << 40, device=device)
    if fault == "sticky":
        torch._assert_async(torch.zeros(1, device=device))
        torch.cuda.synchronize(device)
    with round.section("stall"):
        time.sleep(1000)


def main_stack():
    """Return the function and the current instruction of each frame of the main thread."""
    stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
    return [(frame.f_code.co_name, frame.f_lasti) for frame, _ in stack]


def announce_when_blocked(round, functions):
    """Let the culprit go on once the main thread stays at one instruction, with `functions` on its stack."""

    def watch():
        samples = collections.deque(maxlen=10)
        while not round.over:
            time.sleep(0.01)
            samples.append(stack := main_stack())
            if samples.count(stack) == samples.maxlen and functions <= dict(stack).keys():
                emit("blocked", round)
                set_flag(f"blocked-{round.index}-{round.rank}")
                return

    threading.Thread(target=watch, daemon=True).start()


def meet_fault(round, plan, device):
    """The culprit fails when all other ranks are blocked. The others return."""
    fault, place, culprit = plan
    if round.rank != culprit:
        announce_when_blocked(round, BLOCKED_IN[place])
        return
    for rank in set(range(round.world_size)) - {culprit}:
        wait_flag(f"blocked-{round.index}-{rank}")
    strike(round, fault, device)


def connect(round, plan, device):
    """Create the default group. If the plan's place is here, the culprit fails while the others wait for it."""
    _, place, culprit = plan
    if place == "lazy init":
        dist.init_process_group("nccl")
        meet_fault(round, plan, device)
        return
    with ExitStack() as patches:
        if place == "eager init" and round.rank == culprit:
            patch = mock.patch.object(dist.ProcessGroupNCCL, "eager_connect_single_device")
            patches.enter_context(patch).side_effect = lambda _: meet_fault(round, plan, device)
        elif place in ("before init", "eager init"):
            meet_fault(round, plan, device)
        dist.init_process_group("nccl", device_id=device)


def read_number(tensor):
    return tensor.item()


def wait_for_culprit(training, place, step):
    """Queue a step that cannot end without the culprit, and wait for it at `place`."""
    round = training.round
    if place == "collective":
        dist.barrier(device_ids=[training.device.index])
    loss = training.step(step)
    if place == "item":
        read_number(loss + next(training.model.parameters()).sum())
    elif place == "save":
        round.checkpointer.save(step, training.state)
    elif place == "atomic":
        training.save_by_itself()
    elif place == "finally":
        try:
            training.weights()
        finally:
            training.save_by_itself()
    emit("went on", round)


def run(plans, *, set_device=True):
    """plans: for each round (fault, where the other ranks wait, the rank that fails)."""

    @perdure.resilient
    def train(round):
        emit("entered", round, resume=round.resume and round.resume.step)
        plan = plans[round.index] if round.index < len(plans) else (None, None, None)
        place, device = plan[1], own_gpu()
        if set_device:
            torch.cuda.set_device(device)
        connect(round, plan, device)
        training = Training(round, device)
        step = (round.checkpointer.restore(training.state) or 0) + 2
        training.step(step - 1)  # in its second step, DistributedDataParallel waits for the GPU
        training.step(step)
        round.ping(step)
        round.checkpointer.save(step, training.state)
        wait_flag(f"published-{step}")
        if place is not None:
            meet_fault(round, plan, device)
            wait_for_culprit(training, place, step + 1)
        reference = Training(round, device)
        for each in range(1, step + 1):
            reference.step(each)
        emit("finished", round, step=step, weights=training.weights(), reference=reference.weights())

    train()
