"""Decides by an object's class and position how it holds its contents, what it is a part of, and what restores it."""

from collections import deque
from collections.abc import Iterable
from functools import cache, partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.jit import ScriptModule
from torch.nn.modules.lazy import LazyModuleMixin
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from ...random_state import is_generator
from ..kinds import attributes_of, has_state_dict, is_attribute_object, is_ordinary, is_saved_by_loader
from .iterators import is_iterator
from .nodes import (
    HOOKS,
    NOT_PERSISTENT,
    REGISTRIES,
    Form,
    Keeper,
    Node,
    Part,
    Place,
    class_of,
    has_slots,
    is_a,
    is_bulk,
)
from .process import Locality

_OF_MODULES = frozenset({"training", NOT_PERSISTENT, *REGISTRIES, *HOOKS})
_TORCH_FIELDS = frozenset(vars(nn.Module())).difference(_OF_MODULES)
"""The attributes of every module that do not affect a step, such as its state dict hooks."""
_CONTAINERS = (dict, list, deque, set, tuple)
_WRAPPED = (nn.Module, Optimizer, LRScheduler, DataLoader, Dataset, Sampler)


def classify(node: Node, parent: Node | None, key: Any, locality: Locality) -> None:
    """Complete a new node, which the walk has found in the slot `key` of `parent`."""
    value = node.value
    owner: Any = None
    if parent is not None:
        owner = parent.value
    watched = _watched_form(value)
    if watched is not None:
        node.form = watched
    elif is_a(owner, (nn.Module, Optimizer)) and key in HOOKS and is_a(value, dict):
        node.form = Form.HOOKS
    elif is_a(owner, Optimizer) and key == "state" and is_a(value, dict):
        node.form = Form.OPTIMIZER_STATE
    elif type(value) is dict or (is_a(value, _CONTAINERS) and not has_state_dict(value)):
        node.is_structure = is_structure_slot(parent, key)
        node.form = _container_form(node)
    elif type(value) in (partial, MethodType) and not locality.is_local(value):
        node.form = Form.FIXED
    elif _has_attributes(value):
        node.form = Form.ATTRIBUTES
        _classify_object(node, locality)


def _watched_form(value: object) -> Form | None:
    """Return the form of an object that has contents instead of slots."""
    if is_a(value, Tensor):
        return Form.TENSOR
    if is_a(value, np.ndarray):
        return Form.ARRAY
    if type(value) is dict:  # every module has some
        return None
    if is_generator(value):
        return Form.GENERATOR
    if is_iterator(value):
        return Form.ITERATOR
    return None


def _classify_object(node: Node, locality: Locality) -> None:
    value = node.value
    traits = locality.traits(class_of(value))
    node.ignored = traits.local_fields
    if is_a(value, nn.Module):
        node.ignored = _with_torch_fields(traits.local_fields)
    if is_a(value, (LazyModuleMixin, ScriptModule)):  # a lazy module's first call changes its class, also in a resume
        node.only = ("training",)
    elif is_a(value, nn.Module) and traits.is_local:
        node.only = ("training", NOT_PERSISTENT, *REGISTRIES)
    elif traits.is_local:
        wrapped = (name for name, inner in attributes_of(value).items() if is_a(inner, _WRAPPED))
        node.only = (*wrapped, "collate_fn", "_loader")
    node.place = _place_of(value, node.place, is_local=traits.is_local, is_manager=traits.is_manager)


@cache
def _with_torch_fields(fields: frozenset[str]) -> frozenset[str]:
    return fields | _TORCH_FIELDS


def is_structure_slot(owner: Node | None, key: Any) -> bool:
    """Return whether the container in this slot decides which tensors a state dict has."""
    if owner is None or type(key) is not str:
        return False
    if is_a(owner.value, nn.Module):
        return key in REGISTRIES or key == NOT_PERSISTENT
    if is_a(owner.value, Optimizer):
        return key == "param_groups"
    return key in ("params", "param_names") and owner.keys[-2:-1] == ("param_groups",)


def _container_form(node: Node) -> Form:
    value = node.value
    if not node.is_structure and is_bulk(value, node.place.part):
        return Form.BULK
    if is_a(value, dict):
        return Form.DICT
    if is_a(value, set):
        return Form.SET
    if is_a(value, tuple):
        return Form.FIXED
    return Form.SEQUENCE


def _has_attributes(value: object) -> bool:
    if is_a(value, (type, FunctionType, MethodType, partial, ModuleType)):
        return False
    return bool(type(value).__dictoffset__) or has_slots(type(value))


def _place_of(value: Any, outer: Place, *, is_local: bool, is_manager: bool) -> Place:
    """Return the place of an object with attributes that is found in the place `outer`."""
    part = outer.part
    if is_a(value, nn.Module) and part is not Part.DATA:
        part = Part.MODEL
    elif is_a(value, Optimizer | LRScheduler):
        part = Part.OPTIMIZER
    elif is_a(value, DataLoader | Dataset | Sampler) or (has_state_dict(value) and _is_iterated(value)):
        part = Part.DATA
    is_entry = outer.keeper is Keeper.CHECKPOINT and has_state_dict(value)
    is_managed = outer.is_managed or is_manager
    has_saved_weights = outer.has_saved_weights or is_managed
    if is_local and is_a(value, Optimizer):
        has_saved_weights = True
    elif is_entry:
        has_saved_weights = is_managed or is_a(value, Optimizer) or is_ordinary(value)
    return Place(part, _keeper_of(value, outer.keeper, part, is_local=is_local), has_saved_weights, is_managed)


def _keeper_of(value: Any, outer: Keeper, part: Part, *, is_local: bool) -> Keeper:
    if outer is Keeper.CHECKPOINT and not (is_local or has_state_dict(value) or is_saved_by_loader(value)):
        if is_attribute_object(value) and value.__class__.__getstate__ is object.__getstate__:
            return Keeper.CHECKPOINT
        return Keeper.NOBODY
    if part is Part.DATA and not is_local and _is_iterated(value):
        return Keeper.ITERATION
    if outer is Keeper.CHECKPOINT or (outer is Keeper.ITERATION and is_a(value, DataLoader | Dataset)):
        return Keeper.STATE_DICT
    return outer


def _is_iterated(value: object) -> bool:
    """Return whether `value` is a stream or a sampler that may keep its position in attributes. torch's own do not."""
    kind = class_of(value)
    if not is_a(value, Iterable) or is_a(value, nn.Module | Optimizer):
        return False
    if is_a(value, IterableDataset):
        return True
    is_of_torch = str(getattr(kind.__iter__, "__module__", "")).startswith("torch.utils.data.")
    return not is_of_torch and not hasattr(kind, "__getitem__")
