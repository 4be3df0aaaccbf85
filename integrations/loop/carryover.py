"""Saves the gradients that one step leaves for the next, which no state dict has.

- Gradients that no optimizer has applied, as when two optimizers step at different intervals. The loop cannot know
  whether the trainer will use or clear them.
- Which other parameters have a gradient. They get zeros, because after `zero_grad(set_to_none=False)` an optimizer
  updates even a parameter that the next step does not use.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .contents import StateContents, parameters_of


class Carryover:
    """The gradients of a state's parameters. `applied` returns the optimizers that have used their gradients."""

    def __init__(self, contents: StateContents, applied: Callable[[], Iterable[Optimizer]]) -> None:
        self._applied = applied
        self._parameters = contents.parameters()

    def record(self) -> dict[str, Any]:
        applied = {id(each) for optimizer in self._applied() for each in parameters_of(optimizer)}
        pending: dict[str, Tensor] = {}
        allocated: list[str] = []
        for name, parameter in self._parameters.items():
            # FSDP1 manages the gradients of its parameters itself.
            if (gradient := parameter.grad) is None or hasattr(parameter, "_fsdp_flattened"):
                continue
            if id(parameter) not in applied:
                pending[name] = gradient.detach()
            elif gradient.layout is torch.strided and gradient.dtype == parameter.dtype:
                allocated.append(name)
        return {"allocated": "\n".join(allocated), "gradients": pending}

    def restore(self, record: Mapping[str, Any]) -> None:
        zeroed = set(record["allocated"].splitlines())
        for name, parameter in self._parameters.items():
            pending: Tensor | None = record["gradients"].get(name)
            if pending is not None and parameter.grad is not None:
                parameter.grad.copy_(pending)  # a CUDA graph or DDP's bucket may refer to this memory
            elif pending is not None:
                parameter.grad = pending.to(parameter.device)
            elif name in zeroed and parameter.grad is None and parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter)
