"""Stores an object that the set-up does not build, such as a copy of the best model, so that a resume can create it.

The object is pickled without its tensors, which are saved beside the pickle like any weights. The pickle only names
what the set-up builds: the passed objects, the values of other variables, and classes that a function defines.

Such a pickle can run any code, so it is stored beside a class that only a trusted checkpoint can name.
"""

import io
import pickle
from collections import deque
from collections.abc import Mapping
from operator import is_
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ....checkpoint_io.state.flatten import flatten
from ....checkpoint_io.state.kinds import SCALARS, OptionalState
from ....checkpoint_io.state.objects.nodes import class_of, is_a
from ....checkpoint_io.state.objects.slots import refill, slots_of
from ....checkpoint_io.state.subclasses import address_of, is_autograd_leaf
from ..walk.decoding import copy_into
from .holdings import PassedState, members_of
from .scope import Path

_TENSOR = "tensor"
_PASSED = "passed"
_VIEW = "view of passed"
_CLASS = "local class"
_VARIABLE = "variable"


class Surroundings(NamedTuple):
    """What a pickle only names. variables: other values that a resume has before it creates the object."""

    state: PassedState
    variables: Mapping[Path, Any]


class WholeObject(OptionalState):
    """An object as an entry of a state. It is empty until `store` or a restore fills it."""

    def __init__(self) -> None:
        self.value: Any = None
        self._members: list[Any] = []
        self._pickle = b""
        self._surroundings: Surroundings | None = None
        self._state: Mapping[str, Any] = {}

    def is_current(self, value: object) -> bool:
        """Return whether `value` is the stored object, with the same items or attributes. This is for each step."""
        members = members_of(value)
        return value is self.value and len(members) == len(self._members) and all(map(is_, members, self._members))

    def store(self, value: Any, surroundings: Surroundings) -> bool:
        """Take `value`, and return whether it differs from the stored one. Raises any error of its pickling."""
        data, tensors = _pickled(value, surroundings)
        is_new = not self._has(data, tensors)
        if is_new:
            self._state = _state_of(data, tensors, is_module=is_a(value, nn.Module))
        self.value = value
        self._members = list(members_of(value))
        self._pickle = data
        self._surroundings = surroundings
        return is_new

    def is_outdated(self) -> bool:
        """Return whether something has changed deeper inside the object than `is_current` looks."""
        return self._surroundings is not None and not self._has(*_pickled(self.value, self._surroundings))

    def _has(self, data: bytes, tensors: list[Tensor]) -> bool:
        stored = self._state.get("tensors", {}).values()
        return data == self._pickle and list(map(address_of, tensors)) == list(map(address_of, stored))

    def state_dict(self) -> Mapping[str, Any]:
        return self._state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._state = state

    def create(self, surroundings: Surroundings, reused: Any = None) -> Any:
        """Return the restored object. Raises any error of its unpickling.

        reused: an object to fill instead if it fits, because the script may have other references to it.
        """
        state = self._state
        self._state = {}
        if state["reader"] is not pickle.Unpickler:
            raise pickle.UnpicklingError("the checkpoint is not trusted")
        saved = [state["tensors"][str(number)] for number in range(len(state["tensors"]))]
        unpickler = _Unpickler(state["pickle"].numpy().tobytes(), surroundings, saved)
        if reused is not None:
            unpickler.reuse(_pickled(reused, surroundings)[1])
        value = unpickler.load()
        is_named = surroundings.state.has(value) or id(value) in map(id, surroundings.variables.values())
        if not is_named and class_of(value) is class_of(reused) and not is_a(value, tuple):
            refill(reused, _contents_of(value))
            return reused
        return value


def _contents_of(value: Any) -> Any:
    if is_a(value, list | deque):
        return value
    return slots_of(value)


def _state_of(data: bytes, tensors: list[Tensor], *, is_module: bool) -> dict[str, Any]:
    """Raises UnsavableState."""
    if not is_module:  # each step would copy the small tensors of a state dict, but no parameter
        tensors = [_as_parameter(tensor) for tensor in tensors]
    state = {
        "reader": pickle.Unpickler,
        "pickle": torch.frombuffer(bytearray(data), dtype=torch.uint8).clone(),
        "tensors": {str(number): tensor for number, tensor in enumerate(tensors)},
    }
    flatten(state)
    return state


def _as_parameter(tensor: Tensor) -> Tensor:
    if type(tensor) is Tensor and tensor.ndim and not tensor.is_inference():
        return nn.Parameter(tensor, requires_grad=False)
    return tensor


def _pickled(value: object, surroundings: Surroundings) -> tuple[bytes, list[Tensor]]:
    file = io.BytesIO()
    pickler = _Pickler(file, surroundings)
    pickler.dump(value)
    return file.getvalue(), pickler.tensors


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, surroundings: Surroundings) -> None:
        super().__init__(file, protocol=4)
        self.tensors: list[Tensor] = []
        self._state = surroundings.state
        self._names: dict[int, tuple[Any, ...]] = {
            id(value): (_VARIABLE, path) for path, value in surroundings.variables.items()
        }
        self._names |= {id(kind): (_CLASS, name) for name, kind in self._state.graph.local_classes.items()}
        self._kept: list[Tensor] = []
        """Keeps each `id` in `_names` from being used again."""

    def persistent_id(self, obj: Any, /) -> tuple[Any, ...] | None:
        if class_of(obj) in SCALARS:
            return None
        if id(obj) in self._names:
            return self._names[id(obj)]
        if (node := self._state.graph.node_of(obj)) is not None:
            return _PASSED, node.path
        if not is_a(obj, Tensor):
            return None
        if (path := self._state.path_of_view(obj)) is not None:
            return _VIEW, path
        return self._add_tensor(obj)

    def _add_tensor(self, tensor: Tensor) -> tuple[Any, ...]:
        if is_a(tensor, nn.Parameter) and type(tensor) is not nn.Parameter:
            raise pickle.PicklingError(f"it has a parameter of the class {type(tensor).__name__}")
        is_leaf = is_autograd_leaf(tensor)
        name = _TENSOR, len(self.tensors), isinstance(tensor, nn.Parameter), tensor.requires_grad and is_leaf
        self._names[id(tensor)] = name
        self._kept.append(tensor)
        if not is_leaf:
            tensor = tensor.detach()
        self.tensors.append(tensor)
        return name


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, surroundings: Surroundings, saved: list[Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self._surroundings = surroundings
        self._saved = saved
        self._made: dict[int, Tensor] = {}

    def reuse(self, tensors: list[Tensor]) -> None:
        """Fill these tensors instead of creating new ones, if they are like the saved ones."""
        if list(map(_form_of, tensors)) != list(map(_form_of, self._saved)):
            return
        for tensor, saved in zip(tensors, self._saved, strict=True):
            copy_into(tensor, saved.detach())
        self._made = dict(enumerate(tensors))

    def persistent_load(self, pid: Any, /) -> Any:
        kind, key, *flags = pid
        if kind == _TENSOR:
            if key not in self._made:
                self._made[key] = self._tensor(key, *flags)
            return self._made[key]
        state, variables = self._surroundings
        if kind == _VARIABLE and key in variables:
            return variables[key]
        if kind == _CLASS and key in state.graph.local_classes:
            return state.graph.local_classes[key]
        if key not in state.graph.nodes:
            raise pickle.UnpicklingError(f"it refers to {key}, which the script no longer has")
        if kind == _VIEW:
            return state.graph.nodes[key].value.detach()
        return state.graph.nodes[key].value

    def _tensor(self, number: int, is_parameter: bool, requires_grad: bool) -> Tensor:
        data = self._saved[number].detach()
        if is_parameter:
            return nn.Parameter(data, requires_grad=requires_grad)
        return data.requires_grad_(requires_grad)


def _form_of(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype
