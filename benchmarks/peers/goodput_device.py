"""A linear layer that takes a fixed time, as on a GPU, and leaves the core idle for most of it.

The arithmetic is real, so that wrong state gives wrong weights, but the machine's speed does not change its duration.
Collectives, copies and the update run outside the layer, and take as long as they really do.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
from events import Events
from torch import Tensor, nn

SLICE_S = 0.002
"""The longest sleep. A signal ends a sleep, but NVRx's asynchronous exception has to wait for the next bytecode."""


class Device(NamedTuple):
    """A rank's simulated GPU. `layer_s` is the time of one layer's forward and backward passes together."""

    events: Path
    rank: int
    layer_s: float

    @contextmanager
    def working(self, share: float) -> Iterator[None]:
        """Stretch the body to `share` of a layer's time. Raise an exception if the benchmark orders one meanwhile."""
        end = time.monotonic() + share * self.layer_s
        order = self.events.with_name(f"raise-{self.rank}")
        yield
        while (left_s := end - time.monotonic()) > 0:
            time.sleep(min(left_s, SLICE_S))
            if order.exists():
                order.unlink()
                Events(self.events).emit("raised", rank=self.rank)
                raise RuntimeError("the benchmark has ordered this exception")


class Kernels(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor, bias: Tensor, device: Device) -> Tensor:
        context.save_for_backward(inputs, weight)
        context.device = device
        with device.working(1 / 3):
            return inputs @ weight.T + bias

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, Tensor, None]:
        inputs, weight = context.saved_tensors
        with context.device.working(2 / 3):
            rows = gradient.flatten(end_dim=-2)
            return gradient @ weight, rows.T @ inputs.flatten(end_dim=-2), rows.sum(0), None


class DeviceLinear(nn.Linear):
    def __init__(self, width: int, device: Device) -> None:
        super().__init__(width, width)
        self.simulated_device = device

    def forward(self, inputs: Tensor) -> Tensor:
        return Kernels.apply(inputs, self.weight, self.bias, self.simulated_device)
