"""Marks a framework's optimizer updates with `Round.update`, so that a fault loses no finished step.

The block runs from just before the optimizer's step to the step boundary. A rescue therefore saves exactly what a
periodic checkpoint of that step would hold. A fault inside the block, as in an evaluation, falls back to a checkpoint.
So an adapter predicts such `LongWork`, and the step before it is saved (`checkpoint_io/saving/precautions.py`).

A checkpoint's state is too expensive to build in every step. So an adapter returns its cheap `StateParts`, and
assembles the state from them only for a save.
"""

import enum
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple, Protocol

import torch.distributed as dist

from ....checkpoint_io.saving.handle import Saving
from ...rank.round import Round
from ..checkpointer import checkpointer_of
from ..state.random_state import RandomSnapshot, get_random


class LongWork(enum.IntEnum):
    """What may take long between a step's update and its boundary. Of several kinds, the last one counts."""

    NONE = 0
    END_OF_EPOCH = enum.auto()
    SAVE = enum.auto()
    """The framework writes its own checkpoint."""
    EVALUATION = enum.auto()


class StateParts(NamedTuple):
    """What a checkpoint's state is assembled from.

    objects: modules, optimizers and other objects with a state dict. In a rescue, use only their `state_dict`.
    own: values that belong to this rank, such as the loader's position.
    shared: values that are usually equal on all ranks.
    is_complete: `objects` is the whole state, with the random number generators, and needs no assembly.
    """

    objects: dict[str, Any]
    own: dict[str, Any]
    shared: dict[str, Any]
    is_complete: bool = False


class UpdateSource(Protocol):
    """An adapter's view of its framework around an update."""

    def parts(self) -> StateParts:
        """Return the parts at a step boundary. A call before an update only serves to find modules and replicas."""
        ...

    def assemble(self, parts: StateParts, random: RandomSnapshot) -> Mapping[str, Any]:
        """Return the state for a checkpoint. In a rescue, the framework has moved on since `parts`, and has exited."""
        ...


class ForecastingSource(UpdateSource, Protocol):
    """An `UpdateSource` that knows its framework's schedule."""

    def work_after(self, step: int) -> LongWork:
        """Predict the long work of the step after `step`, whose update begins now. Ranks may answer differently."""
        ...


class RecordedState:
    """An entry of a state that returns a state dict which was taken earlier."""

    def __init__(self, state: Any) -> None:
        self._state = state

    def state_dict(self) -> Any:
        return self._state

    def load_state_dict(self, state: Any) -> None:
        self._state = state


class MarkedUpdates:
    """The update blocks of one round. This object is also the state function that `Round.update` receives."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._source: UpdateSource | None = None
        self._block = ExitStack()
        self._step: int | None = None
        """The step whose block is open."""
        self._is_updated = False
        """Whether the latest block has reached its boundary."""
        self.next_work = LongWork.NONE
        """The adapter's prediction for the step after that block, which `Round.update` reads."""

    def begin(self, step: int, source: UpdateSource, next_work: LongWork = LongWork.NONE) -> None:
        """Enter the block of `step`. Does nothing if it is open, because an optimizer may call its closure again."""
        if self._step is not None or not self._has_group_of_all_ranks():
            return
        self._source = source
        self._is_updated = False
        self.next_work = next_work
        self._block.enter_context(self._round.update(step, self))
        self._step = step

    def _has_group_of_all_ranks(self) -> bool:
        """Return whether `Round.update` can run its collective. A single rank needs no process group."""
        if dist.is_initialized():
            return dist.get_world_size() == self._round.world_size
        return self._round.world_size == 1

    def end(self, step: int) -> None:
        """Leave the block at the boundary of `step`."""
        if step != self._step:
            self.abandon()
            return
        self._step = None
        self._is_updated = True
        self._block.close()

    def needs_precaution(self, step: int) -> bool:
        """Return whether all ranks save `step`, which has just ended, because of the next step's long work."""
        if not self._is_updated or not self._round.supervised:
            return False
        return checkpointer_of(self._round).needs_precaution(step)

    def save_precaution(self, step: int, state: Mapping[str, Any]) -> Saving | None:
        """Save the checkpoint that `needs_precaution` has asked for. It also serves a local interval that is due."""
        return checkpointer_of(self._round).save_precaution(step, state)

    def abandon(self) -> None:
        """Leave a block that will not reach its boundary. Its step is not rescued."""
        self._step = None
        self._block.__exit__(RuntimeError, RuntimeError("the step has not reached its boundary"), None)

    def __call__(self) -> Mapping[str, Any]:
        """Return the cheap parts of the state, which `Round.update` records in every step."""
        assert self._source is not None
        parts = self._source.parts()
        if parts.is_complete:
            return {"objects": parts.objects}
        return {"objects": parts.objects, "values": RecordedState((parts.own, parts.shared, get_random()))}

    def assemble(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the state that a rescue saves, given a result of calling this object."""
        assert self._source is not None
        if "values" not in entries:
            return entries["objects"]
        own, shared, random = entries["values"].state_dict()
        return self._source.assemble(StateParts(entries["objects"], own, shared), random)
