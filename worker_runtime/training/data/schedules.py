"""Keeps a learning rate schedule in line with the data when another global batch changes the number of steps.

A scheduler keeps its original length, and advances by more or less than one step for each update. That is right only if
it is known to have that length. A restore sets a scheduler's attributes, but not what its functions refer to, which
the script may have derived from the new world size. Such a scheduler is left alone, and the log states the difference.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ....protocol.patching.patches import Patches
from .resizing import log_once

OPTIONAL_INTERNALS = ("_schedulers",)

LAG = 0.05
"""The fraction of its steps that a scheduler may have missed, as for updates that a gradient scaler has skipped."""


class StretchedSchedule(NamedTuple):
    """Maps the steps from `first` to `last` onto those from `reached` to `planned` of the original schedule."""

    planned: int
    reached: float
    first: int
    last: int

    def step(self, step: int) -> float:
        return self.reached + (step - self.first) * (self.planned - self.reached) / max(self.last - self.first, 1)

    def factor(self, original: Callable[[float], float], step: int) -> float:
        return original(self.step(step))

    def ending_at(self, last: int, done: int) -> "StretchedSchedule":
        """Return the schedule that continues this one after step `done`."""
        return self if last == self.last else StretchedSchedule(self.planned, self.step(done), done, last)

    @property
    def is_stretched(self) -> bool:
        return (self.first, self.last) != (self.reached, self.planned)

    def log(self, scheduler: object, done: int, *, is_adjusted: bool) -> None:
        name = type(scheduler).__name__
        at = getattr(scheduler, "last_epoch", done)
        text = f"the training ends after step {self.last} instead of {self.planned}"
        if is_adjusted:
            log_once(f"{text}; the rest of the learning rate schedule ({name}) is spread over the remaining steps")
        else:
            log_once(
                f"{text}, but perdure cannot adjust {name}: it continues from its step {at}, with {self.last - done} "
                f"updates left instead of {self.planned - round(self.step(done))}. To keep the learning rates, "
                "resume with the original global batch, or limit the training with max_steps",
                "warning",
            )

    def apply(
        self, scheduler: Any, done: int, updates: Callable[[], int], patches: Patches, *, is_planned: bool
    ) -> None:
        """Make a scheduler that steps after each update follow this schedule if possible, and log the outcome.

        updates: returns the number of the update that a call of the scheduler's `step` follows.
        is_planned: the script has built the scheduler for `planned` steps.
        """

        def step(original: Any, owner: object, /, *args: Any, **kwargs: Any) -> None:
            count = round(self.step(updates())) - round(self.step(updates() - 1))
            for _ in range(count if owner is scheduler and not (args or kwargs) else 1):
                original(owner, *args, **kwargs)

        is_in_line = abs(getattr(scheduler, "last_epoch", -2) - self.step(done)) <= 1 + LAG * self.step(done)
        is_adjusted = is_in_line and self._has_planned_length(scheduler, is_planned=is_planned)
        if is_adjusted:  # on the class, because the attributes of a scheduler are its state
            patches.wrap(scheduler.__class__, "step", step)
        if not isinstance(scheduler, ReduceLROnPlateau):
            self.log(scheduler, done, is_adjusted=is_adjusted)

    def _has_planned_length(self, scheduler: Any, *, is_planned: bool) -> bool:
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            return False
        for each in getattr(scheduler, "lr_lambdas", ()):
            length = each.keywords.get("num_training_steps") if isinstance(each, partial) else None  # of transformers
            if not (is_planned or length == self.planned):
                return False
        inner = getattr(scheduler, "_schedulers", ())
        return all(self._has_planned_length(each, is_planned=is_planned) for each in inner)
