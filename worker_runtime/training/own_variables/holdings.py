"""Finds the tensors that the value of a variable holds, and which of them belong to the state that was passed."""

import sys
from collections import OrderedDict, deque
from collections.abc import Collection, Iterator, Mapping
from functools import cached_property
from itertools import islice
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from ....checkpoint_io.state.class_cache import cache_by_class
from ....checkpoint_io.state.comparing import memory_of
from ....checkpoint_io.state.fsdp1 import sharded_units
from ....checkpoint_io.state.kinds import entries_of, has_plain_attributes, has_state_dict, objects_in
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import NOT_PERSISTENT, Form, class_of, is_a, is_leaf, own_dict
from ....checkpoint_io.state.objects.process import Locality, is_importable
from ....checkpoint_io.state.subclasses import address_of, plain_parts

OPTIONAL_INTERNALS = ("_flat_param", "_local_shard")

SHORT = 64
"""The items of a longer container are data, unless all of them are copies of weights."""
CONTAINERS = (dict, OrderedDict, list, tuple, deque)
_DEPTH = 3
_DATA_DEPTH = 5
_FIRST_TENSORS = 8
_NOT_OWN = (Optimizer, LRScheduler, torch.GradScaler, DataLoader, Dataset, Sampler, Iterator, Tensor)
"""The loop refuses the first three if they were not passed, and follows loaders by other means."""


class PassedState:
    """The objects that were passed to the loop, as the set-up has built them."""

    def __init__(self, graph: Graph) -> None:
        self.graph = graph

    def has(self, value: object) -> bool:
        return self.graph.node_of(value) is not None

    def shares_memory_with(self, tensor: Tensor) -> bool:
        return self.has(tensor) or _storage_of(tensor) in self._storages

    def place_of(self, tensor: Tensor) -> tuple[str, int] | None:
        """Return the entry and the number of the passed weight that `tensor` is, or is detached from."""
        if not self.shares_memory_with(tensor):
            return None
        return self._places.get(memory_of(tensor))

    def weight_at(self, entry: str, number: int) -> Tensor:
        return self._by_entry[entry][number]

    def forget_addresses(self) -> None:
        """Call this before a search, because training may have added or moved tensors."""
        for name in ("_by_entry", "_storages", "_places"):
            vars(self).pop(name, None)

    @cached_property
    def _by_entry(self) -> dict[str, list[Tensor]]:
        return {name: list(_tensors_of(root.value, is_resharding=False)) for name, root in self.graph.roots.items()}

    def _weights(self) -> list[Tensor]:
        return [tensor for tensors in self._by_entry.values() for tensor in tensors]

    @cached_property
    def _storages(self) -> set[int]:
        built = (node.value for node in self.graph.nodes.values() if node.form is Form.TENSOR)
        return set(map(_storage_of, (*built, *self._weights()))) - {0}

    @cached_property
    def _places(self) -> dict[object, tuple[str, int]]:
        numbered = ((name, *pair) for name, tensors in self._by_entry.items() for pair in enumerate(tensors))
        return {memory_of(tensor): (name, number) for name, number, tensor in numbered if address_of(tensor)}

    @cached_property
    def _shapes(self) -> list[torch.Size]:
        return [tensor.shape for tensor in self._weights() if not nn.parameter.is_lazy(tensor)]

    @cached_property
    def _distinct_shapes(self) -> set[torch.Size]:
        return {torch.Size(), *self._shapes}

    def holds_weights(self, value: Any, depth: int = _DEPTH) -> bool:
        """Return whether `value` is, or contains, an object with a state dict and tensors, or a copy of the weights."""
        if is_stateful_object(value):
            return next(_tensors_of(value, is_resharding=False), None) is not None
        members = members_of(value)
        if self._are_weights(members):
            return True
        return depth > 1 and len(members) <= SHORT and any(self.holds_weights(member, depth - 1) for member in members)

    def _are_weights(self, values: Collection[Any]) -> bool:
        """Return whether these are tensors with the shapes of the model's, like those of a copy of its state dict."""
        if not any(is_a(value, Tensor) and value.ndim for value in islice(values, _FIRST_TENSORS)):
            return False
        if len(values) > 2 * len(self._shapes):  # a state dict lists tied weights twice
            return False
        tensors = [value for value in values if is_a(value, Tensor)]
        return all(tensor.grad_fn is None and tensor.shape in self._distinct_shapes for tensor in tensors)

    def device_of_type(self, kind: str) -> torch.device:
        """Return the model's device of this type. A script need not make that the current one."""
        devices = (tensor.device for tensor in self._weights() if tensor.device.type == kind)
        return next(devices, torch.device(kind))

    def has_own_tensors(self, value: object) -> bool:
        return not all(map(self.shares_memory_with, _tensors_of(value, is_resharding=False)))

    def own_tensors(self, value: object) -> list[Tensor]:
        """Return the tensors of `value` that are not the state's. All ranks that shard it must call this alike."""
        return [tensor for tensor in tensors_of(value) if not self.shares_memory_with(tensor)]


def is_stateful_object(value: object) -> bool:
    """Return whether `value` has a state dict, and is neither a part of the data nor of the optimization."""
    return _is_stateful_class(type(value))


@cache_by_class
def _is_stateful_class(kind: Any) -> bool:
    has_methods = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
    return (has_methods and _is_plain_class(kind)) or issubclass(kind, nn.Module)


def is_plain_object(value: object) -> bool:
    """Return whether `value` keeps its data in a `__dict__`, and belongs neither to the process nor to the data."""
    return _is_plain_class(type(value))


@cache_by_class
def _is_plain_class(kind: Any) -> bool:
    if not kind.__dictoffset__ or not has_plain_attributes(kind) or Locality().traits(kind).is_local:
        return False
    return not issubclass(kind, (*_NOT_OWN, nn.Module, type))


def members_of(value: Any) -> Collection[Any]:
    """Return the items of a container, or the attributes of a module or a plain object."""
    if class_of(value) in CONTAINERS:
        if isinstance(value, Mapping):
            return entries_of(value).values()
        return value
    if is_a(value, nn.Module) or is_plain_object(value):
        return own_dict(value).values()
    return ()


def is_inert(value: object) -> bool:
    return is_leaf(value) or is_a(value, ModuleType | FunctionType | BuiltinFunctionType | type)


def is_data(value: Any, depth: int = _DATA_DEPTH) -> bool:
    """Return whether `value` consists of texts, numbers, tensors, arrays and plain objects, as a transform does."""
    if is_leaf(value) or class_of(value) in (Tensor, np.ndarray, set):
        return True
    if is_a(value, type | FunctionType | BuiltinFunctionType):
        return is_importable(value)
    has_members = class_of(value) in CONTAINERS or is_plain_object(value) or is_a(value, nn.Module)
    return has_members and depth > 0 and all(is_data(member, depth - 1) for member in members_of(value))


def bytes_in(value: Any) -> int:
    """Estimate the size of a value for which `is_data` holds."""
    if class_of(value) in (Tensor, np.ndarray):
        return value.nbytes
    return sys.getsizeof(value) + sum(map(bytes_in, members_of(value)))


def wraps_training(value: object, state: PassedState) -> bool:
    """Return whether `value` is a trainer or the like, whose state dict would repeat that of a passed optimizer."""
    if is_a(value, nn.Module) or not has_state_dict(value):
        return False
    return any(is_a(member, Optimizer) and state.has(member) for member in members_of(value))


def tensors_of(value: object) -> list[Tensor]:
    """Return the tensors in `value`. Of a module, these are its parameters and persistent buffers."""
    return list(_tensors_of(value, is_resharding=True))


def _tensors_of(value: object, *, is_resharding: bool) -> Iterator[Tensor]:
    """is_resharding: free the parameters that FSDP2 has gathered, as its `state_dict` does."""
    if is_a(value, deque):
        value = list(members_of(value))
    for _, found in objects_in(value):
        if isinstance(found, Tensor):
            yield found
        elif isinstance(found, nn.Module):
            if is_resharding:
                _reshard(found)
            yield from _weights_of(found)


def _reshard(module: nn.Module) -> None:
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    layers: list[Any] = list(module.modules())
    for layer in layers:
        if is_a(layer, kind):
            layer.reshard()


def _weights_of(module: nn.Module) -> Iterator[Tensor]:
    if units := sharded_units(module):  # its parameters stay gathered after a forward pass without gradients
        flat = (unit._flat_param for unit in units if unit._flat_param is not None)
        yield from (getattr(parameter, "_local_shard", parameter) for parameter in flat)
    else:
        yield from module.parameters()
    layers = module.modules()
    caches = {id(getattr(layer, name, None)) for layer in layers for name in getattr(layer, NOT_PERSISTENT, ())}
    yield from (buffer for buffer in module.buffers() if id(buffer) not in caches)


def _storage_of(tensor: Tensor) -> int:
    if not address_of(tensor):
        return 0
    return plain_parts(tensor)[0].untyped_storage().data_ptr()
