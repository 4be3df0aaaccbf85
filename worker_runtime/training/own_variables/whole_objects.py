"""Stores an object that the set-up does not build, such as a copy of the best model, so that a resume can create it.

The object is pickled without its tensors, which are saved beside the pickle like any weights. The pickle only names
what the set-up builds: the passed objects, the values of other variables, and classes that a function defines. It
also names a secret of the environment, so the next job gets its own token.

A pickle can run any code. So unless it has only data, it is stored beside a class that only a trusted checkpoint can
name (`checkpoint_io/state/values.py`), and without that class only data is read.
"""

import io
import os
import pickle
from collections import OrderedDict, deque
from collections.abc import Mapping
from operator import is_
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ....checkpoint_io.format.sidecar import SMALL_BYTES
from ....checkpoint_io.state.flatten import flatten
from ....checkpoint_io.state.kinds import PER_RANK, SCALARS, OptionalState
from ....checkpoint_io.state.objects.nodes import class_of, is_a
from ....checkpoint_io.state.objects.slots import refill, slots_of
from ....checkpoint_io.state.secret_texts import holds_secret, with_own_secrets, with_placeholders
from ....checkpoint_io.state.subclasses import address_of, is_autograd_leaf
from ....protocol.host.credentials import secret_variables
from ..walk.decoding import copy_into
from .holdings import PassedState, members_of
from .scope import Path

_TENSOR = "tensor"
_PASSED = "passed"
_WEIGHT = "passed weight"
_CLASS = "local class"
_VARIABLE = "variable"
_WITH_SECRET = "text with a secret"
_DATA_NAMES = (_TENSOR, _WEIGHT)
_DATA_CLASSES = {("collections", kind.__name__): kind for kind in (OrderedDict, deque)}


class Surroundings(NamedTuple):
    """What a pickle only names. variables: other values that a resume has before it creates the object."""

    state: PassedState
    variables: Mapping[Path, Any]


class _Pickled(NamedTuple):
    data: bytes
    tensors: list[Tensor]
    needs_trust: bool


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

    def store(self, value: Any, surroundings: Surroundings, *, is_weights: bool) -> bool:
        """Take `value`, and return whether it differs from the stored one. Raises any error of its pickling.

        is_weights: its tensors may be shards, so another world must not take those of an arbitrary rank.
        """
        pickled = _pickled(value, surroundings)
        is_new = not self._has(pickled)
        if is_new:
            self._state = _state_of(pickled, is_weights=is_weights, is_module=is_a(value, nn.Module))
        self.value = value
        self._members = list(members_of(value))
        self._pickle = pickled.data
        self._surroundings = surroundings
        return is_new

    def is_outdated(self) -> bool:
        """Return whether something has changed deeper inside the object than `is_current` looks."""
        return self._surroundings is not None and not self._has(_pickled(self.value, self._surroundings))

    def _has(self, pickled: _Pickled) -> bool:
        stored = self._state.get("tensors", {}).values()
        return pickled.data == self._pickle and list(map(address_of, pickled.tensors)) == list(map(address_of, stored))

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
        tensors = {int(name.removesuffix(PER_RANK)): tensor for name, tensor in state["tensors"].items()}
        data = state["pickle"][PER_RANK]
        if not isinstance(data, bytes):
            data = data.numpy().tobytes()
        saved = [tensors[number] for number in range(len(tensors))]
        unpickler = _Unpickler(data, surroundings, saved, is_trusted=state.get("reader") is pickle.Unpickler)
        if reused is not None:
            unpickler.reuse(_pickled(reused, surroundings).tensors)
        value = unpickler.load()
        is_named = surroundings.state.has(value) or id(value) in map(id, surroundings.variables.values())
        if not is_named and class_of(value) is class_of(reused):
            refill(reused, _contents_of(value))
            return reused
        return value


def _contents_of(value: Any) -> Any:
    if is_a(value, list | deque):
        return value
    return slots_of(value)


def _state_of(pickled: _Pickled, *, is_weights: bool, is_module: bool) -> dict[str, Any]:
    """Raises UnsavableState."""
    data, tensors, needs_trust = pickled
    suffix = PER_RANK
    if is_weights:
        suffix = ""
    if is_weights and not is_module:  # each step would copy the small tensors, but no parameter
        tensors = list(map(_as_parameter, tensors))
    state: dict[str, Any] = {
        "pickle": {PER_RANK: data},
        "tensors": {f"{number}{suffix}": tensor for number, tensor in enumerate(tensors)},
    }
    if len(data) > SMALL_BYTES:  # nor does it copy a large tensor
        state["pickle"][PER_RANK] = torch.frombuffer(bytearray(data), dtype=torch.uint8).clone()
    if needs_trust:
        state["reader"] = pickle.Unpickler
    flatten(state)
    return state


def _as_parameter(tensor: Tensor) -> Tensor:
    if type(tensor) is Tensor and tensor.ndim and not tensor.is_inference():
        return nn.Parameter(tensor, requires_grad=False)
    return tensor


def _pickled(value: object, surroundings: Surroundings) -> _Pickled:
    file = io.BytesIO()
    pickler = _Pickler(file, surroundings)
    pickler.dump(value)
    return _Pickled(file.getvalue(), pickler.tensors, pickler.needs_trust)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, surroundings: Surroundings) -> None:
        super().__init__(file, protocol=4)
        self.tensors: list[Tensor] = []
        self.needs_trust = False
        self._state = surroundings.state
        self._names: dict[int, tuple[Any, ...]] = {
            id(value): (_VARIABLE, path) for path, value in surroundings.variables.items()
        }
        self._names |= {id(kind): (_CLASS, name) for name, kind in self._state.graph.local_classes.items()}
        self._secrets = secret_variables(os.environ)
        self._kept: list[Tensor] = []
        """Keeps each `id` in `_names` from being used again."""

    def persistent_id(self, obj: Any, /) -> tuple[Any, ...] | None:
        name = self._name_of(obj)
        if name is not None:
            self.needs_trust |= name[0] not in _DATA_NAMES
        elif callable(obj):
            self.needs_trust |= not any(obj is kind for kind in _DATA_CLASSES.values())
        return name

    def _name_of(self, obj: Any) -> tuple[Any, ...] | None:
        if class_of(obj) in (str, bytes) and holds_secret(obj, self._secrets):
            return _WITH_SECRET, with_placeholders(obj, self._secrets)
        if class_of(obj) in SCALARS:
            return None
        if id(obj) in self._names:
            return self._names[id(obj)]
        if is_a(obj, Tensor) and (place := self._state.place_of(obj)) is not None:
            return _WEIGHT, place, obj is not self._state.weight_at(*place)
        if (node := self._state.graph.node_of(obj)) is not None:
            return _PASSED, node.path
        if is_a(obj, Tensor):
            return self._add_tensor(obj)
        return None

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
    def __init__(self, data: bytes, surroundings: Surroundings, saved: list[Tensor], *, is_trusted: bool) -> None:
        super().__init__(io.BytesIO(data))
        self._is_trusted = is_trusted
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

    def find_class(self, module: str, name: str, /) -> Any:
        if (module, name) not in _DATA_CLASSES:
            self._require_trust()
        return super().find_class(module, name)

    def _require_trust(self) -> None:
        if not self._is_trusted:
            raise pickle.UnpicklingError("it is more than data, and the checkpoint is not trusted")

    def persistent_load(self, pid: Any, /) -> Any:
        kind, key, *rest = pid
        if kind not in _DATA_NAMES:
            self._require_trust()
        if kind == _WITH_SECRET:
            return with_own_secrets(key)
        if kind == _TENSOR:
            if key not in self._made:
                self._made[key] = self._tensor(key, *rest)
            return self._made[key]
        if kind == _WEIGHT:
            return self._weight(key, *rest)
        state, variables = self._surroundings
        if kind == _VARIABLE and key in variables:
            return variables[key]
        if kind == _CLASS and key in state.graph.local_classes:
            return state.graph.local_classes[key]
        if key not in state.graph.nodes:
            raise pickle.UnpicklingError(f"it refers to {key}, which the script no longer has")
        return state.graph.nodes[key].value

    def _weight(self, place: tuple[str, int], is_detached: bool) -> Tensor:
        weight = self._surroundings.state.weight_at(*place)
        if is_detached:
            return weight.detach()
        return weight

    def _tensor(self, number: int, is_parameter: bool, requires_grad: bool) -> Tensor:
        data = self._saved[number].detach()
        if is_parameter:
            return nn.Parameter(data, requires_grad=requires_grad)
        return data.requires_grad_(requires_grad)


def _form_of(tensor: Tensor) -> tuple[object, ...]:
    return tensor.shape, tensor.dtype
