"""Saves what one step leaves in the modules for the next, and what their state dicts lack.

- Gradients that no optimizer has applied, as when two optimizers step at different intervals. The loop cannot know
  whether the trainer will use or clear them.
- Which other parameters have a gradient. They get zeros, because after `zero_grad(set_to_none=False)` an optimizer
  updates even a parameter that the next step does not use.
- The modes (`train`, `eval`) and `requires_grad` flags that the loop's body has changed. The others stay as the script
  sets them, so that a new launch can choose differently.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from .contents import StateContents, parameters_of


class Carryover:
    """The gradients and flags of a state's modules. `applied` returns the optimizers that have used their gradients."""

    def __init__(self, contents: StateContents, applied: Callable[[], Iterable[Optimizer]]) -> None:
        self._applied = applied
        self._parameters = contents.parameters()
        self._modules: dict[str, nn.Module] = {
            f"{path}/{name}": each
            for path, module in contents.modules.items()
            for name, each in cast("Any", module).named_modules()
        }
        self._first_modes, self._first_trained = self._modes(), self._trained()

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
        modes, trained = _changes(self._first_modes, self._modes()), _changes(self._first_trained, self._trained())
        return {"flags": (modes, trained, "\n".join(allocated)), "gradients": pending}

    def restore(self, record: Mapping[str, Any]) -> None:
        modes, trained, allocated = record["flags"]
        for name, module in self._modules.items():
            if name in modes:
                module.training = modes[name]
        zeroed = set(allocated.splitlines())
        for name, parameter in self._parameters.items():
            if name in trained:
                parameter.requires_grad_(trained[name])
            pending: Tensor | None = record["gradients"].get(name)
            if pending is not None and parameter.grad is not None:
                parameter.grad.copy_(pending)  # a CUDA graph or DDP's bucket may refer to this memory
            elif pending is not None:
                parameter.grad = pending.to(parameter.device)
            elif name in zeroed and parameter.grad is None and (parameter.requires_grad or name in trained):
                parameter.grad = torch.zeros_like(parameter)

    def _modes(self) -> dict[str, bool]:
        return {name: each.training for name, each in self._modules.items()}

    def _trained(self) -> dict[str, bool]:
        return {name: each.requires_grad for name, each in self._parameters.items()}


def _changes(first: dict[str, bool], now: dict[str, bool]) -> dict[str, bool]:
    return {} if now == first else {name: flag for name, flag in now.items() if flag != first[name]}
