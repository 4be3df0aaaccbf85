"""Saves the gradients that one step leaves for the next, which no state dict has.

- Gradients that no optimizer has applied, as when two optimizers step at different intervals. The loop cannot know
  whether the trainer will use or clear them.
- Gradients that the trainer keeps after an update (`training/state/kept_gradients.py`). They are also listed as
  allocated.
- Which other parameters have a gradient. They get zeros, because after `zero_grad(set_to_none=False)` an optimizer
  updates even a parameter that the next step does not use.

That last list matters only if the trainer keeps its gradients allocated, and then it only grows. So between two
checkpoints, a step reads only the gradients of the parameters that are not listed yet.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from ....checkpoint_io.state.subclasses import new_like
from ...results.fsdp import optimized_by
from .contents import StateContents
from .observer import StepObserver

_COMPARED = 64
"""A step compares this many parameters of each group by identity."""


class Carryover:
    """The gradients of a state's parameters."""

    def __init__(self, contents: StateContents, observer: StepObserver) -> None:
        self._observer = observer
        self._contents = contents
        self._note_parameters()

    def _note_parameters(self) -> None:
        self._parameters = self._contents.parameters()
        self._optimized = _ids_of([*self._contents.optimizers.values(), *self._observer.applied])
        self.forget_allocated()

    def forget_allocated(self) -> None:
        """Make the next record read every gradient."""
        self._conditions: object = None
        self._applied = set[int]()
        self._unlisted = dict(self._parameters)
        self._listed = ""
        self._first_listed: Tensor | None = None

    def _find_parameters(self) -> None:
        self._contents.refresh()
        self._note_parameters()

    def _follow_optimizers(self) -> None:
        """List the gradients again if the trainer has freed them, or the optimizers have changed."""
        observer = self._observer
        optimizers = [*self._contents.optimizers.values(), *observer.applied]
        groups = [group["params"] for optimizer in optimizers for group in optimizer.param_groups]
        conditions = len(observer.kept.optimizers), [(len(group), *map(id, group[:_COMPARED])) for group in groups]
        is_freed = self._first_listed is not None and self._first_listed.grad is None
        if conditions == self._conditions and not is_freed:
            return
        if not self._optimized.issuperset(_ids_of(optimizers)):
            self._find_parameters()  # training has added or replaced parameters
        self.forget_allocated()
        self._conditions = conditions
        self._applied = _ids_of(observer.applied)

    def record(self) -> dict[str, Any]:
        self._follow_optimizers()
        kept = _ids_of(self._observer.kept.optimizers)
        pending: dict[str, Tensor] = {}
        kept_names: list[str] = []
        new_names: list[str] = []
        for name, parameter in self._unlisted.items():
            gradient = parameter.grad
            # FSDP1 manages the gradients of its parameters itself.
            if gradient is None or hasattr(parameter, "_fsdp_flattened"):
                continue
            if kept and id(parameter) in kept and gradient.layout is torch.strided:
                pending[name] = gradient.detach()
                kept_names.append(name)
            elif id(parameter) not in self._applied:
                pending[name] = gradient.detach()
            elif gradient.layout is torch.strided and gradient.dtype == parameter.dtype:
                new_names.append(name)
        listed = [self._unlisted.pop(name) for name in new_names]
        if listed and not self._listed:
            self._first_listed = listed[0]
        self._listed = _lines(self._listed, *new_names)
        return {"allocated": _lines(self._listed, *kept_names), "gradients": pending}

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
                parameter.grad = new_like(parameter, torch.zeros_like)
        names = {id(each): name for name, each in self._parameters.items()}
        for optimizer in self._contents.optimizers.values():
            allocated = zeroed.intersection(names.get(id(each)) for each in optimized_by(optimizer))
            if not allocated.isdisjoint(record["gradients"]):
                self._observer.kept.optimizers.add(optimizer)
            elif allocated:
                self._observer.kept.note_unsaved(optimizer)


def _lines(*texts: str) -> str:
    return "\n".join(filter(None, texts))


def _ids_of(optimizers: Iterable[Optimizer]) -> set[int]:
    """Return the `id` of each parameter of these optimizers."""
    distinct = {id(optimizer): optimizer for optimizer in optimizers}
    return {id(parameter) for optimizer in distinct.values() for parameter in optimized_by(optimizer)}
