"""What the programs of `ordinary_programs.py` share: their table, a model, data, and the record of their results."""

import hashlib
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

STEPS = 12
FAULT_STEP = 8
WIDTH = 8


class Program(NamedTuple):
    """One row of the table.

    group, title: how tests/tested.md lists the program.
    train: takes `perdure` or `PlainLoops`, and returns the modules and tensors that it has trained.
    refusal: a term of the message with which perdure ends the program, if it does.
    """

    group: str
    title: str
    train: Callable
    refusal: str | None


PROGRAMS: dict[str, Program] = {}


def program(group, title, *, refusal=None):
    def add(train):
        PROGRAMS[train.__name__] = Program(group, title, train, refusal)
        return train

    return add


class PlainLoops:
    """The loops that a script has without perdure."""

    @staticmethod
    def steps(total, **state):
        return [(step, None) for step in range(1, total + 1)]

    @staticmethod
    def epochs(total, *, loader, **state):
        return [(epoch, loader) for epoch in range(total)]


def network(*more_layers, seed=0):
    """Return a model that is the same on all ranks, although their random numbers differ."""
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), *more_layers)


def batch(step):
    """Return random inputs. If the test asks for it, rank 1 fails here once."""
    order = Path(os.environ["RESULTS"], "fault")
    if step == FAULT_STEP and dist.get_rank() == 1 and order.exists():
        fault = order.read_text()
        order.unlink()
        if fault == "raised":
            raise OSError("injected")
        os.kill(os.getpid(), signal.SIGKILL)
    return torch.randn(4, WIDTH)


def loss_of(model, inputs):
    return (model(inputs) - 1).square().mean()


def update(model, optimizer, inputs):
    optimizer.zero_grad()
    loss = loss_of(model, inputs)
    loss.backward()
    optimizer.step()
    return loss.detach()


def average(tensors):
    for tensor in tensors:
        dist.all_reduce(tensor.detach())
        tensor.detach().div_(dist.get_world_size())


def run(name, loops):
    """Train a program, and write a hash of this rank's result."""
    torch.manual_seed(100 + dist.get_rank())
    tensors = []
    for trained in PROGRAMS[name].train(loops):
        if isinstance(trained, nn.Module):
            tensors += [*trained.parameters(), *trained.buffers()]
        else:
            tensors.append(trained)
    digest = hashlib.sha256(torch.get_rng_state().numpy())
    for tensor in tensors:
        if isinstance(tensor, DTensor):
            tensor = tensor.to_local()
        values = tensor.detach().to_dense().double()
        assert not values.isnan().any(), f"{name} has diverged, so equal bits would prove nothing"
        digest.update(values.numpy().tobytes())
    Path(os.environ["RESULTS"], f"{name}.{dist.get_rank()}").write_text(digest.hexdigest())
