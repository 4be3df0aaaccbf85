"""Finds the pipeline stage that is suspected of a step's rejected results.

A NaN flows forward to the loss and back through every stage, so all stages fail a check. During the rerun, and only
then, the framework's adapter shows each pass to a `PipelineTrace`. The ranks then agree on one stage:

1. The *origin* is the first stage whose output is not finite although its input was. All forward passes come before all
   backward passes, and each virtual stage counts by itself. Later stages can show the same symptom, for example on a
   rank that gets a NaN from its tensor-parallel peer.
2. Without an origin, it is the earliest stage that has failed a check twice. If the adapter has seen no pass, no stage
   is preferred.
3. A rerun that passes shows no origin. The stage is then unknown, unless only its own gradients were rejected.

A pass that is not finite never rejects a step by itself, because gradients may overflow under loss scaling.
"""

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

import torch
from torch import Tensor

from ...protocol.reports.checked_step import ORIGIN, Rejection, StageRole
from .agreement import maximum, place
from .reading import read

MAX_STAGES = 1 << 30
"""More than any pipeline has. Subtracting a stage from this lets a maximum find the earliest one."""


class Direction(Enum):
    FORWARD = "forward"
    BACKWARD = "backward"


class _Pass(NamedTuple):
    direction: Direction
    stage: int

    @property
    def priority(self) -> int:
        """A positive number, which is higher for a pass that a microbatch reaches earlier."""
        if self.direction is Direction.FORWARD:
            return 2 * MAX_STAGES - self.stage
        return self.stage + 1


class Finding(NamedTuple):
    """What the ranks have agreed on, as it concerns this rank. The fields are those of `CheckedStep`."""

    rejected: tuple[Rejection, ...]
    role: StageRole = StageRole.SUSPECT
    pipeline: tuple[int, ...] = ()
    judges_origin: bool = True
    """False if a rejection elsewhere may hide that this rank is an origin."""


class PipelineTrace:
    """One rank's passes in the rerun of one step."""

    def __init__(self) -> None:
        self.is_active = False
        """Whether the step is being rerun after a rejected result, so that the adapter must call `note`."""
        self.ranks: Sequence[int] = ()
        """The ranks of this rank's pipeline, in its order. The adapter sets them during the rerun."""
        self._spoiled: list[tuple[_Pass, Tensor]] = []

    @property
    def _index(self) -> int:
        rank = place()[0]
        return self.ranks.index(rank) if rank in self.ranks else 0

    def note(self, direction: Direction, chunk: int, spoiled: Tensor) -> None:
        """Record one microbatch's pass through this rank's model chunk number `chunk`.

        spoiled: a boolean that is true if the output is not finite although the input was.
        """
        stage = chunk * len(self.ranks) + self._index
        self._spoiled.append((_Pass(direction, stage), spoiled))

    def agree(self, rejected: tuple[Rejection, ...], device: torch.device, *, has_wrong_loss: bool) -> Finding:
        """Find the suspected stage after the rerun. This is a collective call.

        has_wrong_loss: whether a rejected value comes from the forward pass, and so depends on the earlier stages.
        """
        own = self._first_spoiled()
        earliness = MAX_STAGES - self._index
        is_final = any(each.ends_round for each in rejected)
        numbers = [
            own.priority if own is not None else 0,
            earliness if is_final else 0,
            earliness if rejected else 0,
            self._index if rejected else 0,
            int(has_wrong_loss),
        ]
        origin, earliest_final, earliest, last_index, any_wrong_loss = maximum(numbers, device)
        if len(self.ranks) <= 1:
            return Finding(rejected)
        if not earliest_final:
            is_unknown = any_wrong_loss or MAX_STAGES - earliest != last_index
            return Finding(rejected, StageRole.UNKNOWN if is_unknown else StageRole.SUSPECT)
        if not self._spoiled:
            # A NaN may have spread to all experts of the earliest stage, for which the hot spares would not suffice.
            return Finding(rejected, pipeline=tuple(self.ranks), judges_origin=False)
        if own is not None and own.priority == origin:
            why = f"the {own.direction.value} pass of stage {own.stage} turns finite values into NaN or infinity"
            return Finding((Rejection(ORIGIN, why, "nan", "nan", is_origin=True), *rejected))
        if origin:
            is_peer = _stage_of(origin) % len(self.ranks) == self._index
            return Finding(rejected, StageRole.PEER if is_peer else StageRole.BYSTANDER, judges_origin=False)
        role = StageRole.SUSPECT if earliest_final == earliness else StageRole.BYSTANDER
        return Finding(rejected, role, tuple(self.ranks), judges_origin=False)

    def _first_spoiled(self) -> _Pass | None:
        flags = read([flag for _, flag in self._spoiled])
        passes = [each for (each, _), is_spoiled in zip(self._spoiled, flags, strict=True) if is_spoiled]
        return max(passes, key=lambda each: each.priority, default=None)


def _stage_of(priority: int) -> int:
    """The inverse of `_Pass.priority`."""
    if priority > MAX_STAGES:
        return 2 * MAX_STAGES - priority
    return priority - 1
