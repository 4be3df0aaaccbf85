"""A training whose loss is no longer finite, and the checkpoints that it must keep."""

from collections.abc import Collection, Iterable
from enum import IntEnum
from typing import NamedTuple

import msgspec


class LossState(IntEnum):
    """What the latest steps say about the training, from good to bad. The values are stored."""

    FINITE = 0
    SKIPPED = 1
    """The loss is not finite, but no update is known to have used it. A gradient scaler skips such steps."""
    APPLIED = 2
    """An update has followed a loss that is not finite. That can be harmless, as for a batch without labels."""
    DIVERGED = 3
    """The loss has not been finite for several steps."""


class LossReport(msgspec.Struct, frozen=True, tag="loss_report", omit_defaults=True):
    """A rank's loss has changed its state, or is still finite after a checkpoint.

    step: The first step of the losses that are not finite, or with `FINITE` a step after them.
    earlier_step: The step at which they began in an earlier round, according to the framework's checkpoint directory.
    """

    round: int
    rank: int
    state: LossState
    step: int
    earlier_step: int | None = None


class Divergence(msgspec.Struct, frozen=True):
    """The loss of the resilient function `function` has not been finite from `step` on. Stored as JSON."""

    function: int
    step: int
    state: LossState


def last_good_step(saved_steps: Iterable[int], bad_step: int) -> int | None:
    """Return the checkpoint to keep among `saved_steps`, if `bad_step` had the first loss that is not finite.

    That is the newest one that a finite loss has followed. The step just before `bad_step` has had a finite loss, but
    its update may have ruined the weights. So its checkpoint is chosen only if there is no older one.
    """
    earlier = [step for step in saved_steps if step < bad_step]
    followed = [step for step in earlier if step + 1 < bad_step]
    return max(followed or earlier, default=None)


class Spared(NamedTuple):
    """What the retention of a framework's own checkpoints must keep.

    bad_step: The step from which the loss has not been finite.
    inexact_step: The step from which the latest inexact resume has continued.
    """

    bad_step: int | None = None
    inexact_step: int | None = None

    def among(self, saved_steps: Collection[int]) -> set[int]:
        """Return the checkpoints to keep."""
        steps: set[int | None] = set()
        if self.bad_step is not None:
            steps.add(last_good_step(saved_steps, self.bad_step))
        if self.inexact_step is not None:
            steps.add(max((step for step in saved_steps if step <= self.inexact_step), default=None))
        return {step for step in steps if step is not None}


NOTHING_SPARED = Spared()
