"""Recognizes steps whose gradients overflow under a `GradScaler`. The scaler skips such steps, so they are no fault.

A step has overflowed if all of these hold for the job as a whole. Ranks decide together, because the overflow may be in
another rank's shard, and only the last stage of a pipeline scales a loss.

- An enabled scaler was used in the step, and its scale is at least `MIN_SCALE`.
- Every loss that was passed to the scaler is finite.
- Some gradient, or the norm of the gradients, is not finite.

The trainer does not have to declare its scaler: `scale` and `unscale_` of `GradScaler` and its subclasses are wrapped.
"""

from collections.abc import Callable, Iterable
from functools import wraps
from math import isfinite, sqrt
from typing import Any, ClassVar, cast

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler

from ...checkpoint_io.state.kinds import entries_of
from ...protocol.patching.patches import PERMANENT
from .agreement import any_rank, place
from .fsdp import parameters_of
from .outcome import summed_gradient
from .signature import local_part

MIN_SCALE = 2.0**-14
"""A scaler lowers its scale after each overflow. If gradients are still not finite below this scale, the smallest
normal float16, scaling is not the cause, and the scaler would skip every step from then on."""

MAX_NORM = sqrt(torch.finfo(torch.float32).max)
"""A larger norm overflows while its squares are summed, even if every gradient is finite."""


_OptimizerStates = dict[int, dict[str, Any]]
"""What a scaler records about each optimizer during a step, by the optimizer's `id`."""


class LossScaling:
    """Records the use of gradient scalers. A context manager that is entered once for each run of one step."""

    active: "ClassVar[LossScaling | None]" = None

    def __init__(self) -> None:
        self._scalers: dict[GradScaler, _OptimizerStates] = {}
        """Each scaler in use, with the per-optimizer state that it had at the start of the step."""
        self._losses: list[Tensor] = []

    def __enter__(self) -> None:
        _instrument(GradScaler)
        # A scaler refuses a second unscale_() before update(), so a rerun starts from the original state.
        for scaler, states in self._scalers.items():
            _optimizer_states(scaler).clear()
            _optimizer_states(scaler).update(_copied(states))
        self._losses.clear()
        LossScaling.active = self

    def __exit__(self, *_: object) -> None:
        LossScaling.active = None

    def record(self, scaler: GradScaler, outputs: object) -> None:
        """Record a call of `scaler`, and keep a copy of the losses among `outputs`."""
        if scaler not in self._scalers:
            self._scalers[scaler] = _copied(_optimizer_states(scaler))
        if isinstance(outputs, Tensor):
            self._losses.append(local_part(outputs).sum(dtype=torch.float32))
        for output in entries_of(outputs).values():
            self.record(scaler, output)

    def scale(self) -> float:
        """Return the current loss scale, or 1 without a scaler. Waits for the device."""
        return max((scaler.get_scale() for scaler in self._scalers), default=1.0)

    def overflowed(self, suspected: bool, modules: Iterable[nn.Module], device: torch.device) -> bool:
        """Return whether scaled gradients overflowed in the latest run of the step. This is a collective call.

        Args:
            suspected: Whether this rank has a checked value that an overflow could explain.
            modules: The modules whose gradients the run computed.
            device: The device on which this rank computes.
        """
        broken = self.scale() < MIN_SCALE or not all(isfinite(float(loss)) for loss in self._losses)
        suspected, scaled, broken = any_rank([suspected, bool(self._scalers), broken], device)
        if broken or not suspected or not scaled:
            return False
        return any_rank([_gradients_overflow(modules)], device)[0]


def _gradients_overflow(modules: Iterable[nn.Module]) -> bool:
    """Return whether this rank's gradients are not finite, or so large that a norm over all ranks may not be."""
    squares = 0.0
    limit = MAX_NORM
    for parameter in parameters_of(modules):
        if (gradient := summed_gradient(parameter)) is not None:
            values = local_part(gradient)
            values = values.coalesce().values() if values.is_sparse else values
            squares += float(cast(Any, torch.linalg).vector_norm(values)) ** 2
            limit = min(limit, torch.finfo(values.dtype).max)
    return not squares * place()[1] < limit**2


def _optimizer_states(scaler: GradScaler) -> _OptimizerStates:
    return getattr(scaler, "_per_optimizer_states", {})


def _copied(states: _OptimizerStates) -> _OptimizerStates:
    return {optimizer: dict(state) for optimizer, state in states.items()}


def _instrument(kind: type[GradScaler]) -> None:
    """Make GradScaler class `kind` and its subclasses record calls, for good, so that compiled code stays valid."""
    for name in ("scale", "unscale_"):
        method = vars(kind).get(name)
        if callable(method) and not hasattr(method, "records_scaler"):
            PERMANENT.decorate(kind, name, _recording)
    for subclass in kind.__subclasses__():
        _instrument(subclass)


def _recording(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def recording(scaler: GradScaler, /, *args: Any, **kwargs: Any) -> Any:
        if LossScaling.active is not None and scaler.is_enabled():
            LossScaling.active.record(scaler, [*args, *kwargs.values()])
        return method(scaler, *args, **kwargs)

    vars(recording)["records_scaler"] = True
    return recording
