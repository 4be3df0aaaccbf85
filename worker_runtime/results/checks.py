"""Collects the values that the trainer checks during one run of a step, and evaluates them together.

Reading a GPU value blocks the CPU until the device is done. Values are therefore copied when they are checked, and read
once at the end of the step, however many microbatches it has.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import isfinite
from typing import Any, cast

import torch
from torch import Tensor

from ...protocol.settings import Settings
from .baseline import Baseline
from .reading import read


@dataclass(frozen=True, slots=True)
class Result:
    """One checked value and its evaluation.

    name: The name of the check, without the call number.
    why: The reason for the rejection; None if the value is accepted.
    harmless: Training continues even if the rerun is rejected too.
    let_pass: Training continues because an earlier round was already restarted for this result.
    same: The value must be equal on all ranks.
    may_be_overflow: The value is not finite, and an overflow of scaled gradients would explain that.
    scale: The loss scale by which the value may have been multiplied.
    is_forward: The value was not computed from gradients.
    """

    name: str
    value: float
    why: str | None
    harmless: bool
    let_pass: bool = False
    same: bool = False
    may_be_overflow: bool = False
    scale: float = 1.0
    is_forward: bool = False


RunResults = Mapping[str, Result]
"""The results of one run of a step, by check."""


@dataclass(frozen=True, slots=True)
class Rule:
    """The conditions under which a checked value is rejected.

    finite: Reject NaN and infinity.
    rejects: Reject values for which this function returns True.
    harmless: Training continues even if `rejects` rejects the rerun too.
    let_pass: Training continues because an earlier round was already restarted for a rejection by `rejects`.
    spikes: Reject values far above the baseline. Spikes are always harmless.
    spike_factor: If set, a spike is a value above this multiple of the baseline's median.
    same: Require the value to be equal on all ranks. A mismatch is an error, and the step is not rerun.
    """

    finite: bool = True
    rejects: Callable[[float], bool] | None = None
    harmless: bool = False
    let_pass: bool = False
    spikes: bool = False
    same: bool = False
    spike_factor: float | None = None

    def for_loss(self, settings: Settings) -> "Rule":
        """Return this rule with the job's settings for the check named `loss`."""
        finite = self.finite and settings.check_for_nan_in_loss
        spikes = self.spikes or settings.check_for_spiky_loss
        return replace(self, finite=finite, spikes=spikes, spike_factor=settings.spiky_loss_factor)


@dataclass(frozen=True, slots=True)
class _Named:
    name: str
    value: Tensor | float
    rule: Rule
    is_forward: bool
    """The value is part of the autograd graph, as a loss is, so it was not computed from gradients."""


class Checks:
    """The values checked during one run of a step."""

    def __init__(self) -> None:
        self._named: list[_Named] = []

    def add(self, name: str, value: Tensor | float, rule: Rule) -> None:
        """Keep a copy of `value`: the trainer may scale it in place, and its graph must not stay alive."""
        is_forward = isinstance(value, Tensor) and value.requires_grad
        if isinstance(value, Tensor):
            if value.numel() != 1:
                shape = tuple(value.shape)
                raise ValueError(f"round.validate({name!r}) takes one number, not a tensor of {shape}: pass its norm()")
            value = _kept(value.detach())
        else:
            try:
                value = float(value)
            except (TypeError, ValueError):
                raise ValueError(f"round.validate({name!r}) takes one number, not {value!r:.80}") from None
        self._named.append(_Named(name, value, rule, is_forward))

    def evaluate(
        self,
        baselines: Mapping[str, Baseline],
        change: Callable[[str, float], float] = lambda check, value: value,
        scale: float = 1.0,
    ) -> dict[str, Result]:
        """Return all results by check: `loss`, `loss 2` and so on if one name is checked several times.

        Args:
            baselines: The recent values, by the name of the check.
            change: Fault injection. Gets the check and its value, and returns the value to evaluate.
            scale: The loss scale of this step.
        """
        found: dict[str, Result] = {}
        calls: Counter[str] = Counter()
        for named, value in zip(self._named, self._read(), strict=True):
            calls[named.name] += 1
            number = calls[named.name]
            check = named.name if number == 1 else f"{named.name} {number}"
            found[check] = _evaluate(named, change(check, value), baselines[named.name], scale, isfinite(value))
        return found

    def _read(self) -> list[float]:
        values = iter(read([named.value for named in self._named if isinstance(named.value, Tensor)]))
        return [next(values) if isinstance(named.value, Tensor) else named.value for named in self._named]


def _kept(number: Tensor) -> Tensor | float:
    """Return a copy of `number` on its GPU, or a float if it is on the CPU, where reading does not block."""
    if hasattr(number, "full_tensor"):  # the norm of sharded gradients is a distributed tensor
        number = cast(Any, number).full_tensor()
    return float(number) if number.is_cpu else number.reshape(()).to(torch.double, copy=True)


def _evaluate(named: _Named, value: float, usual: Baseline, scale: float, was_finite: bool) -> Result:
    rule = named.rule
    scale = 1.0 if named.is_forward else scale
    why = None
    harmless = False
    let_pass = False
    if rule.finite and not isfinite(value):
        why = f"{value}"
    elif rule.rejects is not None and rule.rejects(value):
        why = f"{value:.6g}"
        harmless = rule.harmless
        let_pass = rule.let_pass
    elif rule.spikes and abs(value) > (limit := usual.limit_at(scale, rule.spike_factor)):
        why = f"{value:.6g}, a spike above {limit:.3g}"
        harmless = True
    may_be_overflow = rule.finite and not was_finite and not named.is_forward
    return Result(named.name, value, why, harmless, let_pass, rule.same, may_be_overflow, scale, named.is_forward)
