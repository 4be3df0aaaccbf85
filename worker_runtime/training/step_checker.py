"""`StepChecker`: step reruns for a framework that has its own rerun loop, mode and checks."""

from collections.abc import Callable, Iterator, Sequence

import torch

from ...protocol.reports.checked_step import CheckedStep
from ..results.checks import Rule
from ..results.pipeline import Direction as Direction
from ..results.pipeline import PipelineTrace as PipelineTrace
from ..results.rerun_inputs import Batches, Conditions, check_modules
from ..results.steps import CPU, Inputs
from ..results.validation import Results
from ..shared.stderr import print_line


class StepChecker:
    """The form of `Round.replayable` and `Round.validate` for adapters. The setting `rerun_mode` does not apply.

    A checker outlives rounds. Outside a resilient function, it reruns steps but cannot try another device.

    Example:
        ```python
        checker = perdure.StepChecker()
        batches = checker.record(data)
        for _ in checker.runs(step, [batches]):
            optimizer.zero_grad()
            loss = model(next(batches))
            checker.validate("loss", loss, math.isnan)
            loss.backward()
        ```
    """

    def __init__(self) -> None:
        self._outside = Results(_log_nonfatal_rejections, lambda level, text: print_line(text))
        self._modules: tuple[torch.nn.Module, ...] = ()
        self._twice = False

    @property
    def is_in_round(self) -> bool:
        """Whether a supervised resilient function is running, so that the job diagnoses rejected results."""
        return Results.present is not None

    @property
    def round_index(self) -> int:
        """The number of the current round, or 0 outside a resilient function."""
        return self._results.steps(twice=self._twice).round

    @property
    def _results(self) -> Results:
        return Results.present or self._outside

    @staticmethod
    def record[T](data: Iterator[T]) -> Batches[T]:
        """Return an iterator over `data` for one step, which `runs` can rewind."""
        return Batches(data)

    def watch(self, *modules: torch.nn.Module) -> None:
        """Restore the buffers of `modules` before a rerun, and compare their parameters across ranks.

        Raises:
            CannotReplay: If `modules` is empty or contains anything but `torch.nn.Module` objects.
        """
        check_modules("watch(*model)", modules)
        self._modules = modules

    def run_once(self, step: int) -> Iterator[None]:
        """Yield once, for a step without checks. The watched parameters are still compared."""
        return self._results.compared(step, self._modules, iter((None,)))

    def runs(
        self,
        step: int,
        inputs: Sequence[Inputs],
        *,
        twice: bool = False,
        restore: Callable[[], None] | None = None,
        trace: PipelineTrace | None = None,
    ) -> Iterator[None]:
        """Yield before each run of the step's forward and backward pass. Call this on all ranks.

        Args:
            step: The number of the training step.
            inputs: Results of `record`, or objects with their methods `check` and `rewind`.
            twice: Run the step twice even if it is accepted, and log the differences.
            restore: Restores the caller's own state before a rerun. RNG state is restored anyway.
            trace: A new trace for this step, on all ranks, if the caller reports a pipeline's passes in a rerun.

        Raises:
            ResultRejected: If a value of this rank is rejected in the rerun too.
            PeerResultRejected: If that happens on another rank.
        """
        self._twice = twice
        device = torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_initialized() else CPU
        conditions = Conditions(self._modules)

        def restore_all() -> None:
            conditions.restore()
            if restore is not None:
                restore()

        runs = self._results.steps(twice=twice).run(step, inputs, restore_all, device, self._modules, trace)
        return self._results.compared(step, self._modules, runs)

    def validate(
        self, check: str, value: torch.Tensor, rejects: Callable[[float], bool], *, fatal: bool = True
    ) -> None:
        """Pass `value` to `rejects` at the end of the run. With `fatal=False`, a second rejection is only logged."""
        rule = Rule(finite=False, rejects=rejects, harmless=not fatal)
        self._results.steps(twice=self._twice).validate(check, value, rule)


def _log_nonfatal_rejections(checked: CheckedStep) -> None:
    """Print the non-fatal rejections to stderr, because there is no job log outside a resilient function."""
    for each in checked.rejected:
        if each.harmless or not each.again:
            again = "and the rerun was rejected too" if each.again else "but the rerun was accepted"
            print_line(f"step {checked.step} failed a check ({each.check}: {each.why}), {again}")
