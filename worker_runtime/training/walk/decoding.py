"""Turns the encoded values of a record back into objects. Runs no constructor and no `__setattr__` of the trainer."""

import io
import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from functools import partial
from types import MethodType
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn

from ....checkpoint_io.random_state import generator_like, is_generator, set_state
from ....checkpoint_io.state.comparing import overlaps_itself
from ....checkpoint_io.state.dtensors import local_of
from ....checkpoint_io.state.kinds import entries_of
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, Form, class_of, is_a
from ....checkpoint_io.state.objects.slots import put, refill, slots_of
from ....checkpoint_io.state.secret_texts import with_own_secrets
from ....checkpoint_io.state.subclasses import PLAIN_TENSOR_TYPES, is_autograd_leaf
from ....checkpoint_io.state.values import dump
from .record import Shape, Tag, TensorForm, is_tagged


class Undecodable(Exception):
    """A value needs something that this process has not built. The message names that."""


class Decoder:
    """Decodes the values of one record.

    A new object is decoded into the object that is in its place now if `is_free` allows that, so that the references
    which the trainer has taken stay valid.
    """

    def __init__(self, graph: Graph, objects: list[Any], is_free: Callable[[Any], bool]) -> None:
        self._graph = graph
        self._objects = objects
        self._is_free = is_free
        self._made: dict[int, Any] = {}
        self._taken = set[int]()
        self._tensors: Mapping[str, Tensor] | None = None
        self._unfilled: list[tuple[Tensor, str]] = []
        self._is_repeated = False
        self._devices: dict[str, torch.device] = {}

    def receive(self, tensors: Mapping[str, Tensor]) -> None:
        """Take the tensors that were saved beside the record, and fill those that were decoded without them."""
        self._tensors = tensors
        while self._unfilled:
            tensor, name = self._unfilled.pop()
            copy_into(tensor, tensors[name])

    def decoded(self, encoded: Any, present: Any = MISSING, *, is_repeated: bool = False) -> Any:
        """is_repeated: the script has made this change itself, so all objects in `present` are to be kept."""
        self._is_repeated = is_repeated
        return self._value(encoded, present)

    def fill(self, target: Any, encoded: Any, *, is_repeated: bool = False) -> None:
        """Give `target` the contents of the new object `encoded`."""
        self._is_repeated = is_repeated
        entry = self._objects[encoded[1]]
        if entry[0] == Shape.TENSOR:
            copy_into(target, self._data(entry[2]))
        else:
            self._fill(target, entry)

    def adopt(self, encoded: Any, loaded: Any, repair: Callable[[Any, Any], Any]) -> Any:
        """Take `loaded`, which a `load_state_dict` has made, for the value `encoded`. Return the value for its place.

        Other references to the same new object then get `loaded`.
        repair: is called with each built object and the copy of it that `loaded` has.
        """
        if not is_tagged(encoded):
            return loaded
        if encoded[0] == Tag.BUILT and encoded[1] in self._graph.nodes:
            return repair(self._graph.nodes[encoded[1]].value, loaded)
        if encoded[0] != Tag.NEW or encoded[1] in self._made or self._graph.node_of(loaded) is not None:
            return loaded
        entry = self._objects[encoded[1]]
        if not self._fits(entry, loaded):
            return loaded
        self._made[encoded[1]] = loaded
        own = slots_of(loaded)
        for key, inner in _encoded_slots(entry):
            if not is_tagged(key) and key in own and (new := self.adopt(inner, own[key], repair)) is not own[key]:
                put(loaded, key, new)
        return loaded

    def _value(self, encoded: Any, present: Any = MISSING) -> Any:
        if not is_tagged(encoded):
            return encoded
        tag, *rest = encoded
        if tag == Tag.NOTHING:
            return MISSING
        if tag == Tag.NEW:
            return self._new(rest[0], present)
        if tag == Tag.DEFINITION:
            return rest[0]
        if tag == Tag.SECRET:
            return with_own_secrets(rest[0], present)
        if tag == Tag.DEVICE:
            return self._device(rest[0])
        if tag == Tag.LOCAL_CLASS and rest[0] in self._graph.local_classes:
            return self._graph.local_classes[rest[0]]
        node = self._graph.nodes.get(rest[0])
        if node is not None and tag == Tag.ADDRESS:
            return id(node.value)
        if node is not None:
            return node.value
        if self._is_repeated and present is not MISSING:
            return present
        raise Undecodable(rest[0])

    def _new(self, number: int, present: Any) -> Any:
        if number in self._made:
            return self._made[number]
        entry = self._objects[number]
        is_free = present is not MISSING and id(present) not in self._taken
        if is_free and self._fits(entry, present) and (self._is_repeated or self._is_free(present)):
            self._taken.add(id(present))
        else:
            present = MISSING
        if entry[0] in (Shape.OBJECT, Shape.DICT, Shape.SEQUENCE):
            if present is MISSING:
                present = self._empty(entry)
            self._made[number] = present
            self._fill(present, entry)
            return present
        return self._made.setdefault(number, self._whole(entry, present))  # a cycle may have made a tuple already

    def _fits(self, entry: list[Any], present: Any) -> bool:
        shape = entry[0]
        if shape == Shape.TENSOR:
            is_parameter = TensorForm(*entry[3]).is_parameter
            is_plain = type(present) in PLAIN_TENSOR_TYPES
            return is_plain and is_autograd_leaf(present) and is_a(present, nn.Parameter) == is_parameter
        if shape == Shape.GENERATOR:
            return is_generator(present) and type(present) is type(generator_like(entry[2]))
        if shape == Shape.ARRAY:
            return type(present) is np.ndarray
        if shape == Shape.PICKLE:
            return type(present) is type(_unpickled(entry[2]))
        if shape == Shape.SEQUENCE and getattr(present, "maxlen", None) != entry[3]:
            return False
        return shape in (Shape.OBJECT, Shape.DICT, Shape.SEQUENCE) and type(present) is self._value(entry[1])

    def _empty(self, entry: list[Any]) -> Any:
        kind = self._value(entry[1])
        if not isinstance(kind, type):
            raise Undecodable(repr(kind))
        if kind is deque:
            return deque[Any](maxlen=entry[3])
        if kind is defaultdict:
            return defaultdict[Any, Any](self._value(entry[3]))
        new: Any = kind.__new__
        return new(kind)

    def _whole(self, entry: list[Any], present: Any) -> Any:
        """Decode an object that is not filled slot by slot."""
        shape, definition, data, *_ = entry
        if shape == Shape.TENSOR:
            return self._tensor(data, TensorForm(*entry[3]), present)
        if shape == Shape.VIEW:
            base = self._value(data)
            size, strides, offset = entry[3]
            return base.as_strided(size, strides, base.storage_offset() + offset)
        if shape == Shape.ARRAY:
            return self._array(entry)
        if shape in (Shape.METHOD, Shape.PARTIAL):
            return self._function(entry)
        if shape == Shape.TUPLE:
            kind = self._value(definition)
            if kind is frozenset:
                return frozenset(map(self._value, data))
            return vars(tuple)["__new__"](kind, [self._value(item) for item in data])
        if present is not MISSING and not is_a(present, tuple):
            self._fill(present, entry)
            return present
        if shape == Shape.PICKLE:
            return _unpickled(data)
        generator = generator_like(data)
        set_state(generator, data)
        return generator

    def _function(self, entry: list[Any]) -> Any:
        shape, definition, data = entry
        if shape == Shape.PARTIAL:
            if not any(map(_needs_trust, (definition, data[0]))):  # it could call any method with any arguments
                raise Undecodable("a partial")
            function, arguments, keywords = map(self._value, data)
            return partial(function, *arguments, **keywords)
        owner = self._value(data[0])
        name = data[1]
        if name.startswith("__") or not hasattr(class_of(owner), name) or type(getattr(owner, name)) is not MethodType:
            raise Undecodable(name)
        return getattr(owner, name)

    def _fill(self, target: Any, entry: list[Any]) -> None:
        shape, _, data, *_ = entry
        if shape == Shape.GENERATOR:
            set_state(target, data)
        elif shape == Shape.ARRAY:
            array = self._array(entry)
            if (target.shape, target.dtype) != (array.shape, array.dtype):
                raise Undecodable(f"an array of shape {list(array.shape)}")
            target[...] = array
        elif shape == Shape.PICKLE:
            refill(target, _unpickled(data))
        elif shape == Shape.SEQUENCE:
            own = entries_of(target)
            refill(target, [self._value(item, own.get(index, MISSING)) for index, item in enumerate(data)])
        else:
            own = slots_of(target)
            keys = [self._value(key) for key, _ in data]
            values = [self._value(inner, own.get(key, MISSING)) for key, (_, inner) in zip(keys, data, strict=True)]
            refill(target, dict(zip(keys, values, strict=True)))

    def _device(self, kind: str) -> torch.device:
        """Return the set-up's device of this type. A script need not make that the current one."""
        if kind not in self._devices:
            tensors = (node.value for node in self._graph.nodes.values() if node.form is Form.TENSOR)
            built = next((tensor.device for tensor in tensors if tensor.device.type == kind), None)
            self._devices[kind] = built or _current_device(kind)
        return self._devices[kind]

    def _data(self, data: Any) -> Tensor:
        if isinstance(data, str):
            assert self._tensors is not None
            return self._tensors[data]
        return data

    def _array(self, entry: list[Any]) -> Any:
        _, _, data, dtype, shape = entry
        if isinstance(data, str) and self._tensors is None:
            raise Undecodable("a large array before the state dicts are loaded")
        if isinstance(data, str):
            return self._data(data).numpy().view(dtype).reshape(shape)
        return data.copy()

    def _tensor(self, data: Any, form: TensorForm, present: Any) -> Tensor:
        device = self._device(form.device)
        if present is not MISSING and present.device.type == form.device:
            device = present.device
        is_unread = data is None or (isinstance(data, str) and self._tensors is None)
        if is_unread and present is not MISSING and (present.shape, present.dtype) == (form.shape, form.dtype):
            tensor = present.detach()
        elif is_unread:
            tensor = torch.zeros(form.shape, dtype=form.dtype, device=device)
        elif isinstance(data, str):
            tensor = self._data(data).detach().to(device)
        else:
            tensor = self._data(data).detach().to(device, copy=True)
        if is_unread and data is not None:
            self._unfilled.append((tensor, data))
        if present is not MISSING:
            replace_data(present, tensor)
            return present.requires_grad_(form.requires_grad)
        if form.is_parameter:
            return nn.Parameter(tensor, requires_grad=form.requires_grad)
        return tensor.requires_grad_(form.requires_grad)


def _needs_trust(encoded: Any) -> bool:
    """Return whether an encoded value is a class or function that only a trusted checkpoint can name."""
    if not is_tagged(encoded) or encoded[0] != Tag.DEFINITION:
        return False
    _, foreign = dump(encoded[1])
    return bool(foreign)


def _encoded_slots(entry: list[Any]) -> list[Any]:
    if entry[0] == Shape.SEQUENCE:
        items: list[Any] = entry[2]
        return list(enumerate(items))
    if entry[0] in (Shape.OBJECT, Shape.DICT):
        return entry[2]
    return []


def _current_device(kind: str) -> torch.device:
    if kind == "cuda" and not torch.cuda.is_available():
        return torch.device("cpu")
    return torch.empty(0, device=kind).device


class _DataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> NoReturn:
        raise Undecodable(f"{module}.{name}")


def _unpickled(data: bytes | Tensor) -> Any:
    if isinstance(data, Tensor):
        data = data.numpy().tobytes()
    return _DataUnpickler(io.BytesIO(data)).load()


def replace_data(tensor: Tensor, data: Tensor) -> None:
    """Give a tensor other memory, perhaps of another shape or dtype, and keep its identity."""
    if tensor.shape != data.shape or tensor.dtype != data.dtype:
        tensor.grad = None
    if not data.is_floating_point() and not data.is_complex():
        tensor.requires_grad = False
    tensor.data = data


def copy_into(tensor: Tensor, saved: Tensor) -> None:
    if tensor.shape != saved.shape:
        raise Undecodable(f"a tensor of shape {list(saved.shape)}")
    if overlaps_itself(local_of(tensor)):
        tensor.data = saved.to(tensor.device)
        return
    with torch.inference_mode():
        local_of(tensor.detach()).copy_(local_of(saved))
