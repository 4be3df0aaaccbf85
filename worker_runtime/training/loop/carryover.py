"""Saves the gradients that one step leaves for the next, which no state dict has.

- Gradients that no optimizer has applied, as when two optimizers step at different intervals. The loop cannot know
  whether the trainer will use or clear them.
- Gradients that the trainer keeps after an update (`training/state/kept_gradients.py`). They are also listed as
  allocated.
- Which other parameters have a gradient. They get zeros, because after `zero_grad(set_to_none=False)` an optimizer
  updates even a parameter that the next step does not use.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .contents import StateContents, parameters_of
from .observer import StepObserver


class Carryover:
    """The gradients of a state's parameters."""

    def __init__(self, contents: StateContents, observer: StepObserver) -> None:
        self._observer = observer
        self._contents = contents
        self._note_parameters()

    def _note_parameters(self) -> None:
        self._parameters = self._contents.parameters()
        self._optimized = _ids_of([*self._contents.optimizers.values(), *self._observer.applied])

    def _find_parameters(self) -> None:
        self._contents.refresh()
        self._note_parameters()

    def record(self) -> dict[str, Any]:
        stepped = self._observer.applied
        applied = _ids_of(stepped)
        others = _ids_of(optimizer for optimizer in self._contents.optimizers.values() if optimizer not in stepped)
        if not self._optimized.issuperset(applied) or not self._optimized.issuperset(others):
            self._find_parameters()  # training has added or replaced parameters
        kept = _ids_of(self._observer.kept.optimizers)
        pending: dict[str, Tensor] = {}
        allocated: list[str] = []
        for name, parameter in self._parameters.items():
            gradient = parameter.grad
            # FSDP1 manages the gradients of its parameters itself.
            if gradient is None or hasattr(parameter, "_fsdp_flattened"):
                continue
            if kept and id(parameter) in kept and gradient.layout is torch.strided:
                pending[name] = gradient.detach()
                allocated.append(name)
            elif id(parameter) not in applied:
                pending[name] = gradient.detach()
            elif gradient.layout is torch.strided and gradient.dtype == parameter.dtype:
                allocated.append(name)
        return {"allocated": "\n".join(allocated), "gradients": pending}

    def restore(self, record: Mapping[str, Any]) -> None:
        self._find_parameters()
        zeroed = set(record["allocated"].splitlines())
        for name, parameter in self._parameters.items():
            pending: Tensor | None = record["gradients"].get(name)
            if pending is not None and parameter.grad is not None:
                parameter.grad.copy_(pending)  # a CUDA graph or DDP's bucket may refer to this memory
            elif pending is not None:
                parameter.grad = pending.to(parameter.device)
            elif name in zeroed and parameter.grad is None and parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter)
        names = {id(each): name for name, each in self._parameters.items()}
        for optimizer in self._contents.optimizers.values():
            allocated = zeroed.intersection(names.get(id(each)) for each in parameters_of(optimizer))
            if not allocated.isdisjoint(record["gradients"]):
                self._observer.kept.optimizers.add(optimizer)
            elif allocated:
                self._observer.kept.note_unsaved(optimizer)


def _ids_of(optimizers: Iterable[Optimizer]) -> set[int]:
    """Return the `id` of each parameter of these optimizers."""
    ids = set[int]()
    for optimizer in optimizers:
        ids.update(map(id, parameters_of(optimizer)))
    return ids
