"""Makes one run of a step wrong, as the job's chaos plan wants it.

What it changes in a parameter it puts back when the run is over: a fault that lasts longer is one that strikes again.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from ...protocol.control.chaos import Change, ChaosKind, PlannedFault, Recurrence
from .device import name_of
from .fsdp import managed_by_fsdp
from .signature import local_part
from .step_faults import StepFaults

_WHOLE_NUMBERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""By their size in bytes."""


def changed(value: Tensor, fault: PlannedFault) -> Tensor:
    """What `fault` makes of `value`, each number of it alike."""
    change, bits = fault.change, 8 * value.element_size()
    match change:
        case Change.NAN:
            return torch.full_like(value, float("nan"))
        case Change.SIGN:
            return -value
        case Change.BIT:
            flipped = 1 << (bits - 2)
        case Change.BITS:
            flipped = fault.draw % (1 << (bits - 1)) or 1
        case _:
            return value * change
    return (value.view(_WHOLE_NUMBERS[value.element_size()]) ^ flipped).view(value.dtype)


class Injection:
    """A context manager around one run of a step. Most have nothing to do."""

    def __init__(self, faults: StepFaults, step: int, modules: Sequence[nn.Module], device: torch.device) -> None:
        self._known = faults
        self._faults = faults.of(step)
        self._undo: list[Callable[[], Any]] = []
        if self._faults:
            parameters = [each for module in modules for each in module.parameters()]
            # To change an element of a distributed tensor is a collective, which the other ranks would not join.
            self._parameters = [each for each in parameters if each.requires_grad and local_part(each).numel()]
            self._sharded = managed_by_fsdp(modules)
            self._device = name_of(device)
            self._faults = [each for each in self._faults if self._concerns(each)]

    def __enter__(self) -> None:
        for fault in list(self._faults):
            if fault.kind is ChaosKind.WRONG_PARAMETER and self._parameters:
                self._strike(fault)
                self._change_one(local_part(self._parameters[fault.draw % len(self._parameters)].data), fault)
            elif fault.kind is ChaosKind.WRONG_GRADIENTS:
                self._undo += [self._hook(each, fault).remove for each in self._parameters]

    def __exit__(self, *_: object) -> None:
        for undo in self._undo:
            undo()

    def finish(self, checks: Iterable[str]) -> None:
        """The run is over, and had these checks: what could not strike by now never can."""
        for fault in [fault for fault in self._faults if fault.kind is ChaosKind.WRONG_GRADIENTS]:
            # Some trainers hand their parameters the gradients past all hooks.
            for each in self._parameters:
                self._change_summed(fault, each)
        for fault in self._faults:
            why = "has no gradients: give the model to round.replayable"
            if fault.check:
                why = f"has no check {fault.check!r}: it has {', '.join(checks) or 'none'}"
            self._known.miss(fault, f"step {fault.step} {why}")

    def value(self, check: str, value: float) -> float:
        """What `check` gets instead of `value`."""
        for fault in [fault for fault in self._faults if fault.check == check]:
            self._strike(fault)
            value = changed(torch.tensor(value, dtype=torch.double), fault).item()
        return value

    def _concerns(self, fault: PlannedFault) -> bool:
        return fault.verdict is not Recurrence.PERSISTENT or fault.device in ("", self._device)

    def _strike(self, fault: PlannedFault) -> None:
        if fault in self._faults:
            self._faults.remove(fault)
            self._known.strike(fault, self._device)

    def _change_one(self, parameter: Tensor, fault: PlannedFault) -> None:
        at = tuple(fault.draw % size for size in parameter.shape)
        sound = parameter[at].clone()
        parameter[at] = changed(sound, fault)
        self._undo.append(partial(_put_back, parameter, at, sound))

    def _hook(self, parameter: Any, fault: PlannedFault) -> RemovableHandle:
        """Have the gradient changed in the backward pass, so that the trainer's checks see it."""
        if parameter in self._sharded:  # FSDP calls no other hook of a shard
            return parameter.register_post_accumulate_grad_hook(partial(self._change_summed, fault))
        return parameter.register_hook(partial(self._gradient, fault))

    def _gradient(self, fault: PlannedFault, gradient: Any) -> Tensor:
        self._strike(fault)
        wrong = changed(local_part(gradient), fault)
        if not hasattr(gradient, "from_local"):
            return wrong
        # Any operation on the distributed tensor, even clone(), may be a collective that no other rank joins.
        mesh, placements = gradient.device_mesh, gradient.placements
        return gradient.from_local(wrong, mesh, placements, shape=gradient.shape, stride=gradient.stride())

    def _change_summed(self, fault: PlannedFault, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._strike(fault)
            gradient = local_part(parameter.grad)
            gradient.copy_(changed(gradient, fault))


def _put_back(parameter: Tensor, at: tuple[int, ...], sound: Tensor) -> None:
    if parameter.untyped_storage().nbytes():  # FSDP frees a whole parameter after the backward pass
        parameter[at] = sound
