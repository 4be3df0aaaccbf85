"""Notices that training has changed the tensors of an object that the set-up has built, such as a moving average.

Until then the object is *dormant*, and is in no checkpoint. There are three looks:

- Each step compares the version counters of a few of its tensors.
- A *survey* compares samples of those, because a write through `.data` advances no counter. So does a fault.
- Each checkpoint compares a hash of all its tensors.

The ranks among which an object is sharded must save it together. They write the same DTensors in the same steps, so any
write to one counts as a change. FSDP1's `state_dict` is a collective, so there the ranks vote at each checkpoint.
"""

from collections.abc import Mapping
from copy import copy
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ....checkpoint_io.state.dtensors import is_dtensor
from ....checkpoint_io.state.flatten import flatten
from ....checkpoint_io.state.fsdp1 import sharded_units
from ....checkpoint_io.state.kinds import entries_of
from ....checkpoint_io.state.objects.nodes import is_a
from ....checkpoint_io.state.statefuls import unwrapped, without_side_effects
from ....checkpoint_io.state.values import dump_each
from ...rank.rescue.sampling import representatives
from ...rank.rescue.watching import hash_whole, sample, versions
from .holdings import PassedState, tensors_of

_PASSED = "<perdure> a passed tensor"


class DormantObject:
    """The tensors of an object as they were built. This keeps only a few of them alive."""

    def __init__(self, value: object, tensors: list[Tensor], state: PassedState) -> None:
        """tensors: those that are the object's own."""
        self._state = state
        self._hash = hash_whole(tensors)
        self._sharded_versions = _sharded_versions(tensors)
        self._has_vote = bool(sharded_units(value))
        self._follows_versions = True
        self._choose_samples(tensors)

    def _choose_samples(self, tensors: list[Tensor]) -> None:
        self._sampled = _sampled(tensors)
        self._versions = versions(self._sampled)
        self._sample = sample(self._sampled)

    def has_changed_in_step(self, value: object, *, is_survey: bool) -> bool:
        if self._has_vote:
            return False
        if self._follows_versions and versions(self._sampled) != self._versions:
            self._follows_versions = False  # if the contents are the same, each step may write them again
            return any(map(is_dtensor, self._written())) or self.has_other_sample()
        if not is_survey:
            return False
        if self.has_other_sample():
            return True
        if is_a(value, nn.Module):
            return False
        has_replaced_tensors = list(map(id, _sampled(self._state.own_tensors(value)))) != list(map(id, self._sampled))
        return has_replaced_tensors and self.has_changed(value)

    def _written(self) -> list[Tensor]:
        compared = zip(self._sampled, self._versions, versions(self._sampled), strict=True)
        return [tensor for tensor, old, new in compared if old != new]

    def has_other_sample(self) -> bool:
        return sample(self._sampled) != self._sample

    def has_changed(self, value: object) -> bool:
        """Compare all tensors. All ranks that have the object must call this at the same step."""
        tensors = self._state.own_tensors(value)
        has_changed = hash_whole(tensors) != self._hash or _sharded_versions(tensors) != self._sharded_versions
        if self._has_vote:
            has_changed = _is_true_on_any_shard(sharded_units(value)[0], is_true=has_changed)
        if not has_changed:
            self._choose_samples(tensors)
        return has_changed


def _sampled(tensors: list[Tensor]) -> list[Tensor]:
    return representatives([tensor for tensor in tensors if not nn.parameter.is_lazy(tensor) and not tensor.is_nested])


def _sharded_versions(tensors: list[Tensor]) -> list[int]:
    return versions(list(filter(is_dtensor, tensors)))


def _is_true_on_any_shard(unit: Any, *, is_true: bool) -> bool:
    votes = torch.tensor([int(is_true)], device=unit.compute_device)
    vars(dist)["all_reduce"](votes, group=unit.process_group)
    return bool(votes.item())


def entry_for(value: Any, state: PassedState) -> object:
    """Return what a state holds for an object with a state dict: the object, unless it contains passed tensors."""
    if any(map(state.shares_memory_with, tensors_of(value))):
        return _WithoutPassedTensors(value, state)
    return value


def check_savable(value: object, label: str) -> None:
    """Raise the error that a save of `value` would raise. A module's `state_dict` may be a collective, so omit that."""
    if is_a(value, nn.Module):
        flatten({label: tensors_of(value)})
        return
    with without_side_effects():
        dump_each(flatten(unwrapped({label: value})).values)


class _WithoutPassedTensors:
    """An object whose state dict may include a passed model, as that of an average with its online model does."""

    def __init__(self, value: Any, state: PassedState) -> None:
        self.value = value
        self._state = state

    def state_dict(self) -> Any:
        return self._without_passed(self.value.state_dict())

    def _without_passed(self, entry: Any) -> Any:
        if isinstance(entry, Tensor) and self._state.shares_memory_with(entry):
            return _PASSED
        if is_a(entry, dict):
            return _with_values(entry, {key: self._without_passed(inner) for key, inner in entries_of(entry).items()})
        return entry

    def load_state_dict(self, state: Any) -> None:
        self.value.load_state_dict(_with_passed(state, self.value.state_dict()))


def _with_passed(saved: Any, present: Any) -> Any:
    if isinstance(saved, str) and saved == _PASSED:
        return present
    if is_a(saved, dict):
        own = entries_of(present)
        return _with_values(saved, {key: _with_passed(inner, own.get(key)) for key, inner in entries_of(saved).items()})
    return saved


def _with_values(mapping: Any, values: Mapping[Any, Any]) -> Any:
    """Return a copy with the class and the attributes of `mapping`, such as the versions of a module's layers."""
    made = cast("dict[Any, Any]", copy(mapping))
    made.update(values)
    return made
