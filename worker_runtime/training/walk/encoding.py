"""Encodes the values that training has put into a state's objects, in the form that `record.py` describes."""

import enum
import io
import os
import pickle
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from ....checkpoint_io.format.sidecar import SMALL_BYTES
from ....checkpoint_io.random_state import get_state, is_generator
from ....checkpoint_io.state.dtensors import is_dtensor, local_of
from ....checkpoint_io.state.flatten import UNSAVED
from ....checkpoint_io.state.kinds import PER_RANK, SCALARS, attributes_of, has_plain_attributes, nested_entries
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import (
    HOOKS,
    MISSING,
    NOT_PERSISTENT,
    REGISTRIES,
    Part,
    class_of,
    description,
    is_a,
    is_bulk,
    is_leaf,
    items_in,
    items_of,
)
from ....checkpoint_io.state.objects.process import is_importable
from ....checkpoint_io.state.secret_texts import holds_secret, may_hold_secret, with_placeholders
from ....checkpoint_io.state.subclasses import PLAIN_TENSOR_TYPES, address_of, is_autograd_leaf, is_wrapper
from ....protocol.host.credentials import secret_variables
from .contents import ITEMS, has_data
from .record import Shape, Tag, TensorForm

OPTIONAL_INTERNALS = ("_base",)

_INLINE_BYTES = 16 << 20
"""New tensors of this total size go into the record, where their shapes may vary. Further ones are staged."""
_CACHE_BYTES = 1 << 20
"""Data may gain this much in a place that was empty. More is taken for a cache of samples."""
_DATA_OBJECTS = 2_000
_OBJECTS = 200_000
_REFERENCED_BYTES = 256 << 10
_LEAST_ADDRESS = 1 << 24


class Obstacle(enum.Enum):
    """Why a value is not encoded."""

    LOCAL = enum.auto()
    """It belongs to the process."""
    SAVED = enum.auto()
    """It is large, and a state dict seems to hold it."""
    TOO_LARGE = enum.auto()
    UNKNOWN = enum.auto()
    """It cannot be built again from data, like a closure or an object of a C extension."""


class Unencodable(Exception):
    def __init__(self, obstacle: Obstacle, value: object) -> None:
        super().__init__(description(value))
        self.obstacle = obstacle


class Purpose(NamedTuple):
    """What is known about the place of a value.

    name: its path, from which its large tensors get their names.
    is_filling: the place was empty.
    is_structure: its parameters and buffers are those of a module or optimizer.
    has_saved_weights: the checkpoint is known to hold those.
    """

    name: str
    part: Part
    is_filling: bool = False
    is_structure: bool = False
    has_saved_weights: bool = False


class Coverage:
    """What the state dicts of a checkpoint hold. They are searched only if a question is asked."""

    def __init__(self, saved: object, is_original: Callable[[int], bool]) -> None:
        """is_original: whether an address is that of a tensor that the set-up has built."""
        self._saved = saved
        self._is_original = is_original

    @cached_property
    def _found(self) -> tuple[set[int], dict[int, Tensor]]:
        ids = set[int]()
        tensors: dict[int, Tensor] = {}
        pending: list[Any] = [self._saved]
        while pending:
            value = pending.pop()
            if type(value) in PLAIN_TENSOR_TYPES or is_a(value, Tensor):
                tensors[address_of(value)] = value
            elif type(value) not in SCALARS and (identity := id(value)) not in ids:
                ids.add(identity)
                pending += nested_entries(value).values()
        tensors.pop(0, None)
        return ids, tensors

    @cached_property
    def _copied_shapes(self) -> set[torch.Size]:
        _, tensors = self._found
        return {tensor.shape for address, tensor in tensors.items() if not self._is_original(address)}

    def holds(self, value: object) -> bool:
        """Return whether a state dict has this very object, or the memory of this tensor."""
        ids, tensors = self._found
        if isinstance(value, Tensor):
            saved = tensors.get(address_of(value))
            return saved is not None and saved.numel() >= value.numel()
        return id(value) in ids

    def may_hold_copy(self, tensor: Tensor) -> bool:
        """Return whether a state dict has a tensor of this shape that is no part of the objects, as `cpu` makes one."""
        return tensor.shape in self._copied_shapes


class Encoder:
    """Encodes the values of one record.

    Attributes:
        objects: See `Record`.
        tensors: The tensors that are saved beside the record, by name.
        omits_large: A tensor, an array or a container of over 64 KiB counts as too large.
        most_items: A longer container counts as too large.
    """

    def __init__(self, graph: Graph, coverage: Coverage, is_weight: Callable[[int], bool], *, is_quick: bool) -> None:
        """is_weight: whether an address is that of a built parameter.
        is_quick: the result is for a snapshot, which copies small tensors itself and refers to large ones.
        """
        self.objects: list[Any] = []
        self.tensors: dict[str, Tensor] = {}
        self.omits_large = False
        self.most_items = ITEMS
        self._graph = graph
        self._coverage = coverage
        self._is_weight = is_weight
        self._is_quick = is_quick
        self._numbers: dict[int, tuple[int, object]] = {}
        """The index of each new object by its `id`, with the object, so that the `id` is not used again."""
        self._inline_bytes = 0
        self._purpose = Purpose("", Part.OTHER)
        self._first = 0
        self._bytes = 0

    def encoded(self, value: Any, purpose: Purpose) -> Any:
        """Return the encoded `value`. Raises Unencodable, and then has recorded nothing."""
        if type(value) in (bool, float, str) and not may_hold_secret(value):
            return value
        return self._attempt(partial(self._value, value, is_weight=purpose.is_structure), purpose, value)

    def contents(self, value: Any, purpose: Purpose) -> Any:
        """Return an encoded new object with the contents of the built object `value`. Raises Unencodable."""
        return self._attempt(partial(self._added, value, is_weight=purpose.is_structure, is_built=True), purpose, value)

    def keys(self, entries: Iterable[Any]) -> list[Any]:
        """Return the keys of a dict, for its order."""
        return [
            with_placeholders(key, self._secrets) if type(key) is str and may_hold_secret(key) else key
            for key in entries
        ]

    def pickled(self, data: bytes | Tensor) -> Any:
        """Return the encoded container for a result of `pickled_data`."""
        self.objects.append([Shape.PICKLE, None, data])
        return [Tag.NEW, len(self.objects) - 1]

    def _attempt(self, encode: Callable[[], Any], purpose: Purpose, value: object) -> Any:
        if purpose.name != self._purpose.name:
            self._bytes = 0
        self._purpose = purpose
        self._first = len(self.objects)
        tensors = len(self.tensors)
        try:
            try:
                return encode()
            except RecursionError:
                raise Unencodable(Obstacle.TOO_LARGE, value) from None
            except (TypeError, ValueError, LookupError, AttributeError):  # code of a proxy or a lazy container
                raise Unencodable(Obstacle.UNKNOWN, value) from None
        except Unencodable:
            del self.objects[self._first :]
            while self._numbers and next(reversed(self._numbers.values()))[0] >= self._first:
                self._numbers.popitem()
            while len(self.tensors) > tensors:
                self.tensors.popitem()
            raise

    def _value(self, value: Any, *, is_weight: bool = False) -> Any:
        """is_weight: the value is, or directly contains, parameters, persistent buffers or layers."""
        if value is MISSING:
            return [Tag.NOTHING]
        if is_leaf(value):
            return self._leaf(value)
        node = self._graph.node_of(value)
        if node is not None:
            return [Tag.BUILT, node.path]
        if id(value) in self._numbers:
            return [Tag.NEW, self._numbers[id(value)][0]]
        if self._graph.locality.is_local(value):
            raise Unencodable(Obstacle.LOCAL, value)
        if is_a(value, type | FunctionType | BuiltinFunctionType):
            return self._definition(value)
        return self._added(value, is_weight=is_weight)

    @cached_property
    def _secrets(self) -> dict[str, str]:
        return secret_variables(os.environ)

    def _leaf(self, value: Any) -> Any:
        kind = class_of(value)
        if may_hold_secret(value) and holds_secret(value, self._secrets):
            if kind in (tuple, frozenset):
                return self._added(value, is_weight=False)
            return [Tag.SECRET, with_placeholders(value, self._secrets)]
        if kind is int and value > _LEAST_ADDRESS and (node := self._graph.node_at(value)) is not None:
            return [Tag.ADDRESS, node.path]
        if kind is torch.device and value.index is not None:
            return [Tag.DEVICE, value.type]
        if kind in (tuple, frozenset):
            for item in value:
                self._leaf(item)
        elif kind not in SCALARS and not is_importable(kind) and not is_a(value, np.dtype):
            raise Unencodable(Obstacle.UNKNOWN, value)
        return value

    def _definition(self, definition: Any) -> Any:
        if is_importable(definition):
            return [Tag.DEFINITION, definition]
        if self._graph.local_classes.get(definition.__qualname__) is definition:
            return [Tag.LOCAL_CLASS, definition.__qualname__]
        raise Unencodable(Obstacle.UNKNOWN, definition)

    def _added(self, value: Any, *, is_weight: bool, is_built: bool = False) -> Any:
        number = len(self.objects)
        limit = _OBJECTS
        if self._purpose.part is Part.DATA:
            limit = _DATA_OBJECTS
        if number - self._first > limit:
            raise Unencodable(Obstacle.TOO_LARGE, value)
        self.objects.append(None)
        if not is_built:
            self._numbers[id(value)] = number, value
        self.objects[number] = self._object(value, is_weight=is_weight, is_built=is_built)
        return [Tag.NEW, number]

    def _object(self, value: Any, *, is_weight: bool, is_built: bool) -> list[Any]:
        if is_a(value, Tensor):
            return self._tensor(value, is_weight=is_weight, is_built=is_built)
        if is_a(value, np.ndarray):
            return self._array(value)
        if is_generator(value):
            return [Shape.GENERATOR, None, get_state(value)]
        if is_a(value, dict | list | deque | set | tuple | frozenset):
            return self._container(value, is_weight=is_weight, is_built=is_built)
        if type(value) is MethodType and getattr(value.__self__, value.__name__, None) == value:
            return [Shape.METHOD, None, [self._value(value.__self__), value.__name__]]
        if type(value) is partial:
            return [
                Shape.PARTIAL,
                [Tag.DEFINITION, partial],
                self._values((value.func, list(value.args), value.keywords)),
            ]
        if not has_plain_attributes(class_of(value)) or type(value) is MethodType:
            raise Unencodable(Obstacle.UNKNOWN, value)
        return self._instance(value, is_weight=is_weight)

    def _instance(self, value: Any, *, is_weight: bool) -> list[Any]:
        attributes = attributes_of(value)
        for name in self._graph.locality.traits(class_of(value)).local_fields & attributes.keys():
            attributes[name] = None
        if is_a(value, Optimizer):
            attributes.pop("step", None)  # a scheduler's wrapper, which only serves a warning
        if is_a(value, Optimizer) and is_weight and self._purpose.has_saved_weights and "state" in attributes:
            attributes["state"] = defaultdict[Any, Any](dict)  # its state dict fills that
        for name in attributes.keys() & HOOKS:
            hooks = items_of(attributes[name]).items()
            attributes[name] = OrderedDict(pair for pair in hooks if not self._graph.locality.is_local(pair[1]))
        pairs = [[name, self._attribute(value, name, inner, is_weight=is_weight)] for name, inner in attributes.items()]
        return [Shape.OBJECT, self._definition(class_of(value)), pairs]

    def _attribute(self, owner: Any, name: str, value: Any, *, is_weight: bool) -> Any:
        is_registry = is_weight and is_a(owner, nn.Module) and name in REGISTRIES
        if name == "_buffers" and is_registry and vars(owner)[NOT_PERSISTENT]:
            is_registry = False  # it is simpler to save the persistent ones twice
        return self._value(value, is_weight=is_registry)

    def _values(self, values: Iterable[Any], *, is_weight: bool = False) -> list[Any]:
        return [self._value(value, is_weight=is_weight) for value in values]

    def _container(self, value: Any, *, is_weight: bool, is_built: bool) -> list[Any]:
        kind = class_of(value)
        is_standard = kind.__module__ in ("builtins", "collections") or hasattr(kind, "_fields")
        if not is_standard and not is_built:
            raise Unencodable(Obstacle.UNKNOWN, value)
        if not self._purpose.is_structure and is_bulk(value, self._purpose.part):
            if self._coverage.holds(value):
                raise Unencodable(Obstacle.SAVED, value)
            data = pickled_data(value, is_quick=self._is_quick, most_items=self.most_items)
            if data is not None:
                self._check_size(len(data), value)
                return [Shape.PICKLE, None, data]
            if self._purpose.part is Part.DATA or len(value) > self.most_items:
                raise Unencodable(Obstacle.TOO_LARGE, value)
        definition = [Tag.DEFINITION, list]
        if is_a(value, dict):
            definition = [Tag.DEFINITION, dict]
        if not is_built:
            definition = self._definition(kind)
        if is_a(value, dict):
            return [Shape.DICT, definition, self._pairs(items_of(value), is_weight=is_weight), self._factory(value)]
        items = self._values(items_in(value), is_weight=is_weight)
        if is_a(value, tuple | frozenset):
            return [Shape.TUPLE, definition, items]
        return [Shape.SEQUENCE, definition, items, getattr(value, "maxlen", None)]

    def _pairs(self, entries: Mapping[Any, Any], *, is_weight: bool) -> list[Any]:
        return [[self._value(key), self._value(value, is_weight=is_weight)] for key, value in entries.items()]

    def _factory(self, mapping: Any) -> Any:
        if class_of(mapping) is defaultdict and self._graph.node_of(mapping) is None:
            return self._value(mapping.default_factory)
        return None

    # ---- tensors and arrays ---------------------------------------------------------------------------------------

    def _tensor(self, tensor: Any, *, is_weight: bool, is_built: bool) -> list[Any]:
        is_plain = type(tensor) in PLAIN_TENSOR_TYPES
        is_whole = not is_plain and (is_dtensor(tensor) or is_wrapper(tensor)) and not self._purpose.is_structure
        if is_lazy(tensor) or not (is_plain or is_whole) or tensor.dtype in UNSAVED:
            raise Unencodable(Obstacle.UNKNOWN, tensor)
        if tensor.is_nested or tensor.layout is not torch.strided or (tensor.numel() and not has_data(tensor)):
            raise Unencodable(Obstacle.UNKNOWN, tensor)
        is_parameter = isinstance(tensor, nn.Parameter)
        is_view = is_a(tensor._base, nn.Parameter) or (not is_parameter and self._is_weight(address_of(tensor)))
        if is_view and not is_built:  # a copy would not follow the parameter
            raise Unencodable(Obstacle.UNKNOWN, tensor)
        requires_grad = tensor.requires_grad and is_autograd_leaf(tensor)
        form = tuple(TensorForm(tuple(tensor.shape), tensor.dtype, tensor.device.type, is_parameter, requires_grad))
        if is_weight and (self._purpose.has_saved_weights or self._coverage.holds(tensor)):
            return [Shape.TENSOR, None, None, form]
        if not is_weight and not is_built and (view := self._view(tensor)):
            return view
        size = local_of(tensor).nbytes
        if size > SMALL_BYTES and not is_weight and self._seems_saved(tensor):
            raise Unencodable(Obstacle.SAVED, tensor)
        self._count(size, tensor)
        data = tensor.detach()
        if is_plain and size <= SMALL_BYTES:
            if not self._is_quick:
                data = data.clone()  # a pickle would hold the whole storage of a view
            return [Shape.TENSOR, None, data, form]
        is_scratch = is_plain and not is_built and not is_parameter and self._purpose.part is not Part.OPTIMIZER
        if is_scratch:
            return [Shape.TENSOR, None, self._scratch(data), form]
        return [Shape.TENSOR, None, self._staged(data), form]

    def _scratch(self, tensor: Tensor) -> Tensor | str:
        """Store a tensor that a step has computed, such as an activation that a layer keeps."""
        size = tensor.nbytes
        if size < tensor.untyped_storage().nbytes() or self._inline_bytes + size > _INLINE_BYTES:
            return self._staged(tensor, PER_RANK)
        self._inline_bytes += size
        return tensor

    def _view(self, tensor: Any) -> list[Any]:
        """Encode a view of a model's built tensor, whose writes it must follow. Return an empty list for others."""
        base = self._graph.node_of(tensor._base)
        if base is None or base.place.part is not Part.MODEL or type(base.value) is not Tensor or tensor.requires_grad:
            return []
        if base.value.dtype != tensor.dtype or base.value.untyped_storage() is not tensor.untyped_storage():
            return []
        place = tuple(tensor.shape), tensor.stride(), tensor.storage_offset() - base.value.storage_offset()
        return [Shape.VIEW, None, [Tag.BUILT, base.path], place]

    def _seems_saved(self, tensor: Tensor) -> bool:
        """A state dict may copy all weights, which are too large to be saved twice. A layer's own tensors are not."""
        is_of_layer = self._purpose.part in (Part.MODEL, Part.DATA) and not isinstance(tensor, nn.Parameter)
        return self._coverage.holds(tensor) or (not is_of_layer and self._coverage.may_hold_copy(tensor))

    def _array(self, array: Any) -> list[Any]:
        if array.dtype.hasobject or type(array) is not np.ndarray:
            raise Unencodable(Obstacle.UNKNOWN, array)
        if array.nbytes <= SMALL_BYTES:
            self._count(array.nbytes, array)
            return [Shape.ARRAY, None, array.copy(), array.dtype, array.shape]
        if self._coverage.holds(array):
            raise Unencodable(Obstacle.SAVED, array)
        self._count(array.nbytes, array)
        flat = np.require(array, requirements=["C", "W"]).reshape(-1).view(np.uint8)
        return [Shape.ARRAY, None, self._staged(torch.as_tensor(flat)), array.dtype, array.shape]

    def _check_size(self, size: int, value: object) -> None:
        if self.omits_large and size > SMALL_BYTES:
            raise Unencodable(Obstacle.TOO_LARGE, value)

    def _count(self, size: int, value: object) -> None:
        self._check_size(size, value)
        self._bytes += size
        if self._purpose.part is Part.DATA and self._purpose.is_filling and self._bytes > _CACHE_BYTES:
            raise Unencodable(Obstacle.TOO_LARGE, value)

    def _staged(self, tensor: Tensor, suffix: str = "") -> str:
        """The name contains the path, because the ranks of a pipeline have different tensors."""
        name = f"{self._purpose.name}#{len(self.objects) - self._first}"
        while name + suffix in self.tensors:
            name += "'"
        self.tensors[name + suffix] = tensor
        return name + suffix


class _DataPickler(pickle.Pickler):
    """Accepts only the built-in types, which bypass the hook."""

    def reducer_override(self, obj: Any, /) -> Any:
        raise pickle.PicklingError


def pickled_data(container: Any, *, is_quick: bool, most_items: int = ITEMS) -> bytes | Tensor | None:
    """Pickle a long list, dict or set of built-in data. Return None for any other, and if it is too long or secret."""
    if len(container) > most_items or type(container) not in (list, tuple, dict, set):
        return None
    file = io.BytesIO()
    try:
        _DataPickler(file, protocol=4).dump(container)
    except pickle.PicklingError:
        return None
    if holds_secret(file.getvalue(), secret_variables(os.environ)):
        return None
    may_be_in_snapshot = is_quick or len(container) > ITEMS  # that of an epoch's start is in each of its snapshots
    if may_be_in_snapshot and file.tell() > _REFERENCED_BYTES:  # a snapshot does not copy a large tensor
        return torch.frombuffer(bytearray(file.getbuffer()), dtype=torch.uint8)
    return file.getvalue()
