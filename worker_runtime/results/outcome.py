"""What one run of a step leaves: signatures of gradients, checked values, buffers and random numbers, by name.

A wrong gradient of one rank is in the gradients of all once they are summed. So those that a rank computes itself are
looked at first, on their way to the parameter. Trainers that shard parameters (FSDP) have none of these.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any

from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from .checks import Result
from .device import gpus_of
from .fsdp import managed_by_fsdp
from .reading import read
from .signature import signature
from .step_snapshot import SUMMED, RandomNumbers

MIXER = 0x9E3779B97F4A7C15 - (1 << 64)
"""Odd: makes one signature of those of several microbatches, in order."""

Outcome = Mapping[str, str]
"""In the order in which differences are told."""

OWN = "gradient of "
"""How the names of those begin that this rank has computed itself."""


@dataclass(frozen=True, slots=True)
class Run:
    """What one run of a step gave. outcome: only of steps that are replayed"""

    results: Mapping[str, Result]
    outcome: Outcome


class Recorder:
    """A context for one run of a step."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._modules = dict(enumerate(modules))
        self._own: dict[str, Tensor] = {}
        self._hooks: list[Any] = []

    def __enter__(self) -> "Recorder":
        self._own.clear()
        # Hooks would be called for the whole parameters that an evaluation has left: in the first run, and in no other.
        sharded = managed_by_fsdp(self._modules.values())
        for name, parameter in self._named(nn.Module.named_parameters):
            if parameter.requires_grad and parameter not in sharded:
                # A hook of the parameter itself would have torch.compile compile anew.
                node = get_gradient_edge(parameter).node
                self._hooks.append((node, node.register_prehook(partial(self._note, f"{OWN}{name}"))))
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for _, hook in self._hooks:
            hook.remove()
        self._hooks.clear()

    def outcome(self, results: Mapping[str, Result]) -> Outcome:
        """Of the run, which has just ended. results: of its checks"""
        summed = {
            f"summed gradient of {name}": signature(gradient)
            for name, parameter in self._named(nn.Module.named_parameters)
            if (gradient := summed_gradient(parameter)) is not None
        }
        buffers = {f"buffer {name}": signature(buffer) for name, buffer in self._named(nn.Module.named_buffers)}
        gpus = gpus_of(parameter for _, parameter in self._named(nn.Module.named_parameters))
        return {
            **_read(self._own),
            **{check: repr(result.value) for check, result in results.items()},
            **_read(summed),
            **_read(buffers),
            "random numbers": RandomNumbers(gpus).digest(),
        }

    def _named(self, members: Any) -> Iterable[tuple[str, Tensor]]:
        for number, module in self._modules.items():
            for name, member in members(module):
                yield f"{name} in module {number + 1}" if len(self._modules) > 1 else name, member

    def _note(self, name: str, gradients: tuple[Tensor | None, ...]) -> None:
        if gradients[0] is not None:
            before = self._own.get(name)
            new = signature(gradients[0])
            self._own[name] = new if before is None else before * MIXER + new


def first_difference(one: Outcome, other: Outcome) -> str:
    """The name of what differs first; empty if nothing does."""
    return next((name for name in {**one, **other} if one.get(name) != other.get(name)), "")


def summed_gradient(parameter: Tensor) -> Tensor | None:
    """Wherever the trainer has it."""
    summed = getattr(parameter, SUMMED, None)
    return summed if isinstance(summed, Tensor) else parameter.grad


def _read(signatures: Mapping[str, Tensor]) -> dict[str, str]:
    numbers: list[int] = read(list(signatures.values()))
    return {name: f"{number % (1 << 64):016x}" for name, number in zip(signatures, numbers, strict=True)}
