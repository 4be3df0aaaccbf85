"""`determinism_probe`: reports which results and gradients differ when a step is rerun, by how much, and why."""

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import floor, inf, isfinite, log10

import torch
from torch import Tensor, nn

from .determinism import Determinism
from .outcome import LOCAL_GRADIENT, summed_gradient
from .rerun_inputs import CannotReplay, Conditions, check_modules
from .signature import signature

StepResults = Mapping[str, Tensor | float] | Tensor | float | None

SHOWN = 10
"""Maximum number of differing results that a report lists."""
MAX_TOLERANCE = 0.1
"""The largest tolerance that is recommended. A larger one would accept almost any result."""
NONDETERMINISM_WARNING = " does not have a deterministic implementation"
"""The text that follows the operation's name in torch's warning."""


@dataclass(frozen=True, slots=True)
class DeterminismReport:
    """The findings of `determinism_probe`. Print the report for a summary and a recommendation.

    Attributes:
        runs: The number of runs that were compared.
        differing: The largest relative difference of each result or gradient that differed; empty if the step is
            deterministic. A result is measured against its own magnitude. A gradient is measured against the largest
            gradient in the model, because some gradients consist only of rounding errors.
        operations: The step's operations that have no deterministic implementation in torch.
    """

    runs: int
    differing: Mapping[str, float]
    operations: tuple[str, ...]

    @property
    def tolerance(self) -> float:
        """A relative tolerance for comparing runs: twice the largest difference, rounded up to one digit."""
        greatest = 2 * max(self.differing.values(), default=0.0)
        if not 0 < greatest < inf:
            return greatest
        digit = 10.0 ** floor(log10(greatest))
        return float(f"{-(-greatest // digit) * digit:.0e}")

    def __str__(self) -> str:
        if not self.differing:
            return f"{self.runs} runs from the same state were bitwise identical: replay_every can be used"
        worst = sorted(self.differing.items(), key=lambda each: -each[1])
        lines = [f"{self.runs} runs from the same state differ in {len(worst)} results; largest relative differences:"]
        lines += [f"  {by:.1e}  {name}" for name, by in worst[:SHOWN]]
        if self.operations:
            lines.append(f"operations without a deterministic implementation: {', '.join(self.operations)}")
        if self.tolerance > MAX_TOLERANCE:
            lines.append(
                "this is more than rounding error: check whether the step reads new data or has its own torch.Generator"
            )
        else:
            lines.append(
                f"compare with a tolerance of {self.tolerance:.0e}, or call torch.use_deterministic_algorithms(True)"
            )
        return "\n".join(lines)


def determinism_probe(step_fn: Callable[[], StepResults], *modules: nn.Module, runs: int = 4) -> DeterminismReport:
    """Run a training step several times from the same state, and compare its results and gradients.

    Use this to find out whether `replay_every` can work for a model. After each run, the RNG state and the modules'
    buffers are restored and the gradients are cleared. If the step uses collectives, call this on all ranks.

    Args:
        step_fn: Runs the forward and backward pass on the same data each time, without the optimizer step. May return
            the loss, or a mapping from names to results.
        *modules: The model, or its parts.
        runs: The number of runs to compare. A warm-up run precedes them. If they differ, one more run identifies the
            nondeterministic operations.

    Returns:
        A `DeterminismReport`. Its `differing` attribute is empty if all runs were bitwise identical.

    Raises:
        CannotReplay: If `modules` is empty or contains anything but `torch.nn.Module` objects, the parameters already
            have gradients, or `step_fn` changes the parameters.
        ValueError: If `runs` is less than 2.

    Example::

        def step():
            loss = model(batch).square().mean()
            loss.backward()
            return loss

        print(perdure.determinism_probe(step, model))
    """
    check_modules("determinism_probe(step_fn, model)", modules)
    if runs < 2:
        raise ValueError(f"determinism_probe(runs={runs}) has nothing to compare: use at least 2 runs")
    conditions = Conditions(modules)
    conditions.refuse_gradients()
    parameters = {name: each for module in modules for name, each in module.named_parameters()}
    before = [signature(each) for each in parameters.values()]

    def run() -> dict[str, Tensor]:
        results = step_fn()
        named = results if isinstance(results, Mapping) else {} if results is None else {"loss": results}
        # Clone the values, because DDP reuses the same gradient buffers in every run.
        found = {name: torch.as_tensor(each).detach().clone() for name, each in named.items()}
        for name, parameter in parameters.items():
            gradient = summed_gradient(parameter)
            if gradient is not None:
                found[f"{LOCAL_GRADIENT}{name}"] = gradient.detach().clone()
        conditions.restore()
        return found

    run()  # warm-up: torch selects its algorithms, and DDP rebuilds its buckets
    if any(signature(each) != kept for each, kept in zip(parameters.values(), before, strict=True)):
        raise CannotReplay("step_fn changed the parameters, so its runs cannot be compared: leave out optimizer.step()")
    first = run()
    found = Determinism()
    greatest = max((_size(each) for name, each in first.items() if name.startswith(LOCAL_GRADIENT)), default=0.0)
    for _ in range(runs - 1):
        second = run()
        found.count(
            {
                name: _difference(each, second[name], greatest if name.startswith(LOCAL_GRADIENT) else _size(each))
                for name, each in first.items()
                if name in second
            }
        )
    return DeterminismReport(runs, found.differing, _operations(run) if found.differing else ())


def _size(values: Tensor) -> float:
    """Return the largest absolute value, or 0 for an empty tensor."""
    return float(values.abs().max()) if values.numel() else 0.0


def _difference(first: Tensor, second: Tensor, unit: float) -> float:
    if signature(first) == signature(second) or torch.equal(first, second):
        return 0.0
    by = _size(first.double() - second.double())
    return by / unit if unit and isfinite(by / unit) else inf


def _operations(run: Callable[[], object]) -> tuple[str, ...]:
    """Return the operations that torch reports as nondeterministic during `run`."""
    is_on = torch.are_deterministic_algorithms_enabled()
    only_warns = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(mode=True, warn_only=True)
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            run()
    finally:
        torch.use_deterministic_algorithms(is_on, warn_only=only_warns)
    texts = [str(each.message) for each in caught]
    return tuple(
        sorted({text.partition(NONDETERMINISM_WARNING)[0] for text in texts if NONDETERMINISM_WARNING in text})
    )
