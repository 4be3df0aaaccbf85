"""Is a training deterministic? Which results and gradients differ when a step runs again, by how much, and why."""

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import floor, inf, isfinite, log10

import torch
from torch import Tensor, nn

from .determinism import Determinism
from .outcome import OWN, summed_gradient
from .signature import signature
from .step_snapshot import CannotReplay, Conditions, check_modules

StepResults = Mapping[str, Tensor | float] | Tensor | float | None

SHOWN = 10
"""Lines of a report, for so many names."""
MOST_ROUNDED = 0.1
"""A greater tolerance would let anything pass."""
NOT_THERE = " does not have a deterministic implementation"
"""What torch says of an operation, after its name."""


@dataclass(frozen=True, slots=True)
class DeterminismReport:
    """What `determinism_probe` has found.

    differing: by how much results and gradients did. For results it is a share of their value, for gradients one of the
        greatest gradient in the model: some gradients are nothing but rounding errors.
    operations: those of the step for which torch has nothing deterministic.
    """

    runs: int
    differing: Mapping[str, float]
    operations: tuple[str, ...]

    @property
    def tolerance(self) -> float:
        """With which runs can be called the same: twice the greatest difference, rounded up to one digit."""
        greatest = 2 * max(self.differing.values(), default=0.0)
        if not 0 < greatest < inf:
            return greatest
        digit = 10.0 ** floor(log10(greatest))
        return float(f"{-(-greatest // digit) * digit:.0e}")

    def __str__(self) -> str:
        if not self.differing:
            return f"{self.runs} runs from the same start gave the same bits: replay_every can be used"
        worst = sorted(self.differing.items(), key=lambda each: -each[1])
        lines = [f"{self.runs} runs from the same start differ in {len(worst)} results, relatively by at most:"]
        lines += [f"  {by:.1e}  {name}" for name, by in worst[:SHOWN]]
        if self.operations:
            lines.append(f"not deterministic in torch: {', '.join(self.operations)}")
        if self.tolerance > MOST_ROUNDED:
            lines.append(
                "that is more than rounding: has the step other data each time, or a torch.Generator of its own?"
            )
        else:
            lines.append(
                f"compare with a tolerance of {self.tolerance:.0e}, or call torch.use_deterministic_algorithms(True)"
            )
        return "\n".join(lines)


def determinism_probe(step_fn: Callable[[], StepResults], *modules: nn.Module, runs: int = 4) -> DeterminismReport:
    """Run a step several times from the same random numbers and buffers of `modules`, and compare what it gives.

        print(perdure.determinism_probe(lambda: forward_backward(batch), model))

    step_fn: runs forward and backward on the same data each time, without the optimizer. It may return the loss, or
        several results by name.
    """
    check_modules("determinism_probe(step_fn, model)", modules)
    if runs < 2:
        raise ValueError(f"determinism_probe(runs={runs}) has nothing to compare: give 2 or more")
    conditions = Conditions(modules)
    conditions.refuse_gradients()
    parameters = {name: each for module in modules for name, each in module.named_parameters()}
    before = [signature(each) for each in parameters.values()]

    def run() -> dict[str, Tensor]:
        results = step_fn()
        named = results if isinstance(results, Mapping) else {} if results is None else {"loss": results}
        # Copies: DDP has its gradients in one place for all runs.
        found = {name: torch.as_tensor(each).detach().clone() for name, each in named.items()}
        for name, parameter in parameters.items():
            gradient = summed_gradient(parameter)
            if gradient is not None:
                found[f"{OWN}{name}"] = gradient.detach().clone()
        conditions.restore()
        return found

    run()  # torch chooses its algorithms, and DDP arranges its buckets
    if any(signature(each) != kept for each, kept in zip(parameters.values(), before, strict=True)):
        raise CannotReplay(
            "step_fn has changed parameters, so no run begins like the first: leave out optimizer.step()"
        )
    first, found = run(), Determinism()
    greatest = max((_size(each) for name, each in first.items() if name.startswith(OWN)), default=0.0)
    for _ in range(runs - 1):
        second = run()
        found.count(
            {
                name: _difference(each, second[name], greatest if name.startswith(OWN) else _size(each))
                for name, each in first.items()
                if name in second
            }
        )
    return DeterminismReport(runs, found.differing, _operations(run) if found.differing else ())


def _size(values: Tensor) -> float:
    """That of the greatest element."""
    return float(values.abs().max()) if values.numel() else 0.0


def _difference(first: Tensor, second: Tensor, unit: float) -> float:
    if signature(first) == signature(second) or torch.equal(first, second):
        return 0.0
    by = _size(first.double() - second.double())
    return by / unit if unit and isfinite(by / unit) else inf


def _operations(run: Callable[[], object]) -> tuple[str, ...]:
    is_on, only_warns = (
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
    )
    torch.use_deterministic_algorithms(True, warn_only=True)
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run()
    finally:
        torch.use_deterministic_algorithms(is_on, warn_only=only_warns)
    texts = [str(each.message) for each in caught]
    return tuple(sorted({text.partition(NOT_THERE)[0] for text in texts if NOT_THERE in text}))
