"""What an adapter passes to `StepCycle.begin_update`, so that a fault loses no finished step.

An update lasts from just before the optimizer's step to the step boundary. A rescue therefore saves exactly what a
periodic checkpoint of that step would hold. A fault before that boundary, as in an evaluation, needs a checkpoint.
So an adapter predicts such `LongWork`, and the step before it is saved (`checkpoint_io/saving/precautions.py`).

A checkpoint's state is too expensive to build in every step. So an adapter returns its cheap `StateParts`, and
assembles the state from them only for a save.
"""

import enum
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch.distributed as dist

from ...rank.rescue.step_state import StepState
from ...rank.round import Round
from ..state.random_state import RandomStates, get_random


class UnrecordableState(TypeError):
    """An adapter cannot provide its state in cheap parts, so the job has no rescues."""

    is_deliberate = True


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

    def assemble(self, parts: StateParts, random: RandomStates) -> Mapping[str, Any]:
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


def has_group_of_all_ranks(round: Round) -> bool:
    """Return whether the vote before an update can run. A single rank needs no process group."""
    if dist.is_initialized():
        return dist.get_world_size() == round.world_size
    return round.world_size == 1


class SourceState(StepState):
    """The state of an `UpdateSource`. The user has not asked for its snapshots, so they never end the training."""

    is_optional = True

    def __init__(self, source: UpdateSource) -> None:
        super().__init__(partial(_entries_of, source))
        self._source = source

    def assemble(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        if "values" not in entries:
            return entries["objects"]
        own, shared, random = entries["values"].state_dict()
        return self._source.assemble(StateParts(entries["objects"], own, shared), random)

    def by_known_names(self, entries: dict[str, Any]) -> dict[str, Any]:
        named = dict(entries)
        objects = named.pop("objects", {})
        return named | objects


def _entries_of(source: UpdateSource) -> Mapping[str, Any]:
    parts = source.parts()
    if parts.is_complete:
        return {"objects": parts.objects}
    return {"objects": parts.objects, "values": RecordedState((parts.own, parts.shared, get_random()))}
