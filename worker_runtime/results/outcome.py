"""Records the outcome of one run of a step: signatures of gradients, checked values, buffers and RNG state, by name.

After the all-reduce, one rank's corrupted gradient is part of every rank's gradients. To identify that rank, its local
gradients are recorded before they are accumulated, and are compared first. FSDP parameters have no such local
gradients.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from ...checkpoint_io.random_state import digest_of, get_random, streams_of
from .checks import RunResults
from .device import gpus_of
from .fsdp import managed_by_fsdp, parameters_of
from .reading import read
from .rerun_inputs import MAIN_GRAD
from .signature import signature

MIXER = 0x9E3779B97F4A7C15 - (1 << 64)
"""An odd multiplier that combines the signatures of several microbatches in an order-dependent way."""

Outcome = Mapping[str, str]
"""Signatures by name. The first entry that differs between two runs is the one reported."""

LOCAL_GRADIENT = "gradient of "
"""Name prefix of the local gradients, which this rank computed without input from other ranks."""


@dataclass(frozen=True, slots=True)
class Run:
    """The checked values of one run of a step. `outcome` holds its hashes if `replay_every` selected the step."""

    results: RunResults
    outcome: Outcome


class Recorder:
    """A context manager that records the local gradients of one run of a step."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._modules = list(modules)
        self._own: dict[str, Tensor] = {}
        self._hooks: list[Any] = []

    def __enter__(self) -> "Recorder":
        self._own.clear()
        # Skip FSDP parameters: after an evaluation they are unsharded, so hooks would fire in the first run only.
        sharded = managed_by_fsdp(self._modules)
        for name, parameter in self._named(nn.Module.named_parameters):
            if parameter.requires_grad and parameter not in sharded:
                # A hook on the parameter itself would make torch.compile recompile.
                node = get_gradient_edge(parameter).node
                self._hooks.append(
                    (node, node.register_prehook(partial(self._record_gradient, f"{LOCAL_GRADIENT}{name}")))
                )
        return self

    def __exit__(self, *_: object) -> None:
        for _, hook in self._hooks:
            hook.remove()
        self._hooks.clear()

    def outcome(self, results: RunResults) -> Outcome:
        """Return hashes of the gradients, buffers and RNG state after a run of a step, and its checked `results`."""
        summed = {
            f"summed gradient of {name}": signature(gradient)
            for name, parameter in self._named(nn.Module.named_parameters)
            if (gradient := summed_gradient(parameter)) is not None
        }
        buffers = {f"buffer {name}": signature(buffer) for name, buffer in self._named(nn.Module.named_buffers)}
        gpus = gpus_of(parameters_of(self._modules))
        return {
            **_read(self._own),
            **{check: repr(result.value) for check, result in results.items()},
            **_read(summed),
            **_read(buffers),
            "random numbers": f"{digest_of(streams_of(get_random(gpus))):016x}",
        }

    def _named(self, members: Any) -> Iterable[tuple[str, Tensor]]:
        for number, module in enumerate(self._modules, 1):
            for name, member in members(module):
                yield f"{name} in module {number}" if len(self._modules) > 1 else name, member

    def _record_gradient(self, name: str, gradients: tuple[Tensor | None, ...]) -> None:
        if gradients[0] is not None:
            before = self._own.get(name)
            new = signature(gradients[0])
            self._own[name] = new if before is None else before * MIXER + new


def first_difference(one: Outcome, other: Outcome) -> str:
    """Return the name of the first entry that differs between the outcomes of two runs, or an empty string."""
    return next((name for name in {**one, **other} if one.get(name) != other.get(name)), "")


def summed_gradient(parameter: Tensor) -> Tensor | None:
    """Return the accumulated gradient: `main_grad` if the parameter has one, otherwise `grad`."""
    summed = getattr(parameter, MAIN_GRAD, None)
    return summed if isinstance(summed, Tensor) else parameter.grad


def _read(signatures: Mapping[str, Tensor]) -> dict[str, str]:
    numbers: list[int] = read(list(signatures.values()))
    return {name: f"{number % (1 << 64):016x}" for name, number in zip(signatures, numbers, strict=True)}
