"""Predicts the steps of `round.steps` that evaluate or end an epoch. A wrong prediction only costs a checkpoint."""

from dataclasses import dataclass, field
from typing import Any

from ....protocol.optional.switches import PRECAUTIONS
from ..boundary.updates import LongWork
from .batches import StepBatches

FORMAT = 1
"""The version of `Evaluations.record`."""


@dataclass(slots=True)
class _Series:
    """Evaluations at a fixed spacing.

    last_step: the step of the latest one; None if it is not known.
    spacing: 0 if it is not known yet.
    """

    last_step: int | None
    spacing: int = 0

    def note(self, step: int) -> None:
        if self.last_step is not None:
            if step <= self.last_step:  # a restart has repeated it
                return
            self.spacing = step - self.last_step
        self.last_step = step

    def has_one_between(self, after: int, last: int) -> bool:
        if self.last_step is None or not self.spacing:
            return False
        return (last - self.last_step) // self.spacing > (after - self.last_step) // self.spacing


@dataclass(slots=True)
class Evaluations:
    """The calls of `evaluating` that one process has seen in all rounds, or that a checkpoint has brought to it.

    Those at the end of an epoch are a series of their own, because a loop may also evaluate every N steps.
    """

    series: dict[bool, _Series] = field(default_factory=dict[bool, _Series])
    first_step: int | None = 0
    """Where each series begins: 0, or None if this process has missed the beginning of the training."""

    def note(self, step: int, *, ends_epoch: bool) -> None:
        self.series.setdefault(ends_epoch, _Series(self.first_step)).note(step)

    def record(self) -> tuple[Any, ...]:
        stored = [(kind, series.last_step, series.spacing) for kind, series in self.series.items()]
        return FORMAT, self.first_step, stored

    def restore(self, record: tuple[Any, ...]) -> None:
        """Add what a checkpoint knows. A series that this process has seen itself is newer."""
        if record[0] != FORMAT:
            return  # only a prediction is lost
        _, self.first_step, stored = record
        for kind, last_step, spacing in stored:
            self.series.setdefault(kind, _Series(last_step, spacing))

    def has_one_between(self, after: int, last: int) -> bool:
        """Return whether a step above `after` and up to `last` is expected to evaluate."""
        return any(series.has_one_between(after, last) for series in self.series.values())


class LoopForecast:
    """The forecast for one round. It does not refer to the loop, because a cycle would keep the model alive."""

    def __init__(self, evaluations: Evaluations, batches: StepBatches | None, resumed_step: int) -> None:
        self.evaluations = evaluations
        self._batches = batches
        self._updated_step = resumed_step

    @PRECAUTIONS.local()
    def note_evaluation(self, step: int) -> None:
        ends_epoch = self._batches is not None and self._batches.is_at_expected_end()
        self.evaluations.note(step, ends_epoch=ends_epoch)

    def work_after(self, step: int) -> LongWork:
        """Return the long work until the next update's boundary. The steps before it may only accumulate gradients."""
        stride = step - self._updated_step
        self._updated_step = step
        if self.evaluations.has_one_between(step, step + stride):
            return LongWork.EVALUATION
        if self._batches is not None and self._batches.is_end_expected_within(stride):
            return LongWork.END_OF_EPOCH
        return LongWork.NONE
