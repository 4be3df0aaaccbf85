"""The walk: lists every object that a state's entries refer to, with a path that is the same in every process.

The walk is breadth first, and enters each object once. It calls no `state_dict`, reads no tensor and runs no property
of the trainer. A long container is one node whose items are not entered, so the size of a dataset does not matter.
"""

import datetime
import decimal
import enum
import fractions
import uuid
from collections import Counter, OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler
from xxhash import xxh3_64_hexdigest

from ...random_state import is_generator
from ..kinds import SCALARS, attributes_of, is_attribute_object, is_ordinary
from .process import Locality

MISSING: Any = object()
"""Stands for an attribute or entry that does not exist."""

REGISTRIES = ("_parameters", "_buffers", "_modules")
HOOKS = (
    *("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"),
    *("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"),
)
NOT_PERSISTENT = "_non_persistent_buffers_set"
OPTIONAL_INTERNALS = (*REGISTRIES, *HOOKS, NOT_PERSISTENT, "_loader")

WIDTH = 256
"""A container with more items is *bulk*, unless it holds tensors outside of a dataset."""
_TENSOR_WIDTH = 20_000
_DATA_NODES = 5_000
"""How many objects are entered in the data, and in the entries that a checkpoint holds whole."""
_NODES = 1_000_000
_SHOWN = 80

_OF_MODULES = frozenset({"training", NOT_PERSISTENT, *REGISTRIES, *HOOKS})
_TORCH_FIELDS = frozenset(vars(nn.Module())).difference(_OF_MODULES)
"""The attributes of every module that do not affect a step, such as its state dict hooks."""
_CONTAINERS = frozenset({dict, OrderedDict, list, set, Tensor, nn.Parameter})
_WRAPPED = (nn.Module, Optimizer, LRScheduler, DataLoader, Dataset, Sampler)
_IMMUTABLE = (
    *(enum.Enum, PurePath, range, decimal.Decimal, fractions.Fraction, uuid.UUID, np.generic, np.dtype),
    *(datetime.date, datetime.time, datetime.timedelta, torch.dtype, torch.device, torch.Size),
)


class Form(enum.Enum):
    """How an object holds its contents."""

    ATTRIBUTES = enum.auto()
    DICT = enum.auto()
    SEQUENCE = enum.auto()
    SET = enum.auto()
    FIXED = enum.auto()
    """A tuple, a partial or a method, which refers to other objects but cannot change."""
    HOOKS = enum.auto()
    """The hooks of a module or optimizer. They are listed by position, because their keys differ between processes."""
    BULK = enum.auto()
    OPTIMIZER_STATE = enum.auto()
    TENSOR = enum.auto()
    ARRAY = enum.auto()
    GENERATOR = enum.auto()
    OPAQUE = enum.auto()
    """Only its identity is known."""


_OWN_CONTAINERS = {
    **dict.fromkeys(REGISTRIES, Form.DICT),
    **dict.fromkeys(HOOKS, Form.HOOKS),
    NOT_PERSISTENT: Form.SET,
}


class Part(enum.Enum):
    """What an object is a part of."""

    MODEL = enum.auto()
    OPTIMIZER = enum.auto()
    DATA = enum.auto()
    OTHER = enum.auto()


class Keeper(enum.Enum):
    """What restores an object, apart from the record of changes."""

    CHECKPOINT = enum.auto()
    """The checkpoint holds all of it, as it does for a dict or a dataclass among the entries."""
    STATE_DICT = enum.auto()
    """It is, or is inside, an object whose state dict may hold any share of it."""
    ITERATION = enum.auto()
    """It is, or is inside, a sampler or stream, whose position a loader restores by reading it again."""
    NOBODY = enum.auto()
    """It is, or is inside, an object that pickles itself in its own way."""


class Place(NamedTuple):
    """What an object inherits from the objects that contain it.

    has_saved_weights: the checkpoint is known to hold its parameters, persistent buffers and optimizer state.
    is_managed: it is inside a wrapper that replaces parameters, such as FSDP1.
    """

    part: Part = Part.OTHER
    keeper: Keeper = Keeper.CHECKPOINT
    has_saved_weights: bool = False
    is_managed: bool = False


@dataclass(slots=True, eq=False)
class Node:
    """One object as the set-up has built it.

    Attributes:
        value: The object, or MISSING once the trainer has dropped it.
        parent: The path of the node through which the walk has reached it first, and `keys` the keys from the state.
        description: That of the object when it was built.
        built: Its attributes or entries, each as a leaf or a node.
        only: If set, the only attributes that belong to the training.
        ignored: The attributes that belong to the process.
        is_structure: It decides which tensors a state dict has, as a module's `_parameters` does.
    """

    value: Any
    form: Form
    path: str
    parent: str
    keys: tuple[Any, ...]
    place: Place
    description: str
    built: dict[Any, Any] = field(default_factory=dict[Any, Any])
    only: Collection[str] | None = None
    ignored: Collection[str] = ()
    is_structure: bool = False

    def name_of(self, key: Any) -> str:
        """Return the path of an attribute or entry, for a message."""
        if key is MISSING:
            return self.path
        if self.form is Form.ATTRIBUTES:
            return f"{self.path}.{key}"
        if self.is_registry:
            return f"{self.parent}.{key}"
        if is_leaf(key):
            return f"{self.path}[{key!r}]"
        return f"{self.path}[{type(key).__name__}]"

    @property
    def is_registry(self) -> bool:
        """Whether this is the dict of a module's parameters, buffers or layers."""
        return self.is_structure and self.keys[-1] in REGISTRIES


def class_of(value: object) -> Any:
    return type(value)


def is_a(value: object, kinds: Any) -> bool:
    """Like `isinstance`, but runs no code of a proxy."""
    return issubclass(type(value), kinds)


def is_leaf(value: Any) -> bool:
    """Return whether `value` is immutable data, whose identity does not matter."""
    kind = class_of(value)
    if kind in SCALARS:
        return True
    if kind is tuple or kind is frozenset:
        return len(value) <= WIDTH and all(map(is_leaf, value))
    return kind not in _CONTAINERS and _is_immutable(kind)


@lru_cache(maxsize=256)
def _is_immutable(kind: type) -> bool:
    return issubclass(kind, _IMMUTABLE)


def is_same(built: Any, value: Any) -> bool:
    """Return whether `value` is what an item of `Node.built` stands for, or is the value `built` itself."""
    if type(built) is Node:
        built = built.value
        if built is MISSING:
            return False
    if built is value:
        return True
    if type(built) is not type(value):
        return False
    return (type(value) is MethodType or (is_leaf(value) and is_leaf(built))) and bool(built == value)


def description(value: Any) -> str:
    """Return a short text about a value, or an item of `Node.built`, that is the same in every process."""
    if type(value) is Node:
        return value.description
    if value is MISSING:
        return "nothing"
    if is_leaf(value):
        return repr(value)[:_SHOWN]
    if is_a(value, (list, tuple, dict, set)):
        return f"{_with_article(class_of(value).__name__)} of {len(value)}"
    if is_a(value, Tensor) and not is_lazy(value) and not value.is_nested:
        return f"a tensor of shape {list(value.shape)}"
    if type(value) is MethodType:
        return description(value.__func__)
    if type(value) is FunctionType and value.__name__ == "<lambda>":
        constants = [constant for constant in value.__code__.co_consts if is_leaf(constant)]
        return f"a lambda ({xxh3_64_hexdigest(repr((value.__code__.co_names, constants)).encode())[:4]})"
    if is_a(value, FunctionType | type):
        return value.__name__
    return _with_article(class_of(value).__name__)


def _with_article(noun: str) -> str:
    if noun.startswith(tuple("AEIOaeio")):
        return f"an {noun}"
    return f"a {noun}"


def items_of(mapping: Any) -> dict[Any, Any]:
    """Return a copy of a dict's entries without running methods of a subclass."""
    base: Any = dict
    if is_a(mapping, OrderedDict):
        base = OrderedDict
    return dict(base.items(mapping))


@lru_cache(maxsize=256)
def has_slots(kind: type) -> bool:
    return any(vars(base).get("__slots__") for base in kind.__mro__)


def has_state_dict(value: object) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def is_bulk(container: Any, part: Part) -> bool:
    if len(container) <= WIDTH:
        return False
    if part is Part.DATA or len(container) > _TENSOR_WIDTH:
        return True
    items: Any = container
    if is_a(container, dict):
        items = items_of(container).values()
    return not any(is_a(item, Tensor | nn.Module) for item in islice(items, 8))


class Graph:
    """The nodes of a state's entries.

    Attributes:
        roots: The nodes of the entries, by name.
        nodes: All nodes by their path, in the order of the walk.
        local_classes: The classes of the objects that are defined inside a function, by their qualified name.
    """

    def __init__(self, locality: Locality | None = None, *, is_shallow: bool = False) -> None:
        """is_shallow: list only the containers and attribute objects that a checkpoint holds whole."""
        self.locality = locality or Locality()
        self.roots: dict[str, Node] = {}
        self.nodes: dict[str, Node] = {}
        self.local_classes: dict[str, type] = {}
        self._by_id: dict[int, Node] = {}
        self._is_shallow = is_shallow
        self._counts = Counter[object]()
        self._whole = deque[Node]()
        """Nodes to enter first, so that an object that is also an entry gets the path and the keeper of that."""
        self._others = deque[Node]()

    def node_of(self, value: object) -> Node | None:
        return self._by_id.get(id(value))

    def node_at(self, address: int) -> Node | None:
        """Return the node of the object whose `id` is `address`."""
        return self._by_id.get(address)

    def ancestors(self, node: Node) -> Iterator[Node]:
        """Yield `node` and the nodes on its path, from the innermost one."""
        found: Node | None = node
        while found is not None:
            yield found
            found = self.nodes.get(found.parent)

    def add(self, entries: Mapping[str, Any], keeper: Keeper = Keeper.CHECKPOINT) -> list[Node]:
        """Walk these entries, and return the new nodes."""
        known = len(self.nodes)
        for name in sorted(entries, key=lambda name: self._precedence(entries[name])):
            root = self._reach(entries[name], str(name), None, name, Place(keeper=keeper))
            if type(root) is Node:
                self.roots[name] = root
        while self._whole or self._others:
            self._enter((self._whole or self._others).popleft())
        return list(islice(self.nodes.values(), known, None))

    def _precedence(self, entry: object) -> int:
        """A model that is also passed without its wrapper must be reached through that."""
        if not is_a(entry, nn.Module):
            return 2
        return int(not self.locality.traits(type(entry)).is_manager)

    def forget(self, node: Node) -> None:
        """Drop the reference to a node's object. Every slot that was built with it then counts as changed."""
        self._by_id.pop(id(node.value), None)
        self.nodes.pop(node.path, None)
        node.value = MISSING
        node.built = {}

    def entries(self, node: Node) -> dict[Any, Any]:
        """Return the present attributes or entries of a node's object."""
        value = node.value
        if node.form is Form.ATTRIBUTES:
            return _attributes(node)
        if node.form in (Form.DICT, Form.OPTIMIZER_STATE):
            return items_of(value)
        if node.form is Form.SET:
            return dict.fromkeys(value)
        if node.form is Form.HOOKS:
            return dict(enumerate(hook for hook in list(value.values()) if not self.locality.is_local(hook)))
        if type(value) is partial:
            return {"func": value.func, "args": value.args, "keywords": value.keywords}
        if type(value) is MethodType:
            return {"self": value.__self__}
        if node.form in (Form.SEQUENCE, Form.FIXED):
            return dict(enumerate(value))
        return {}

    # ---- walking --------------------------------------------------------------------------------------------------

    def _reach(self, value: Any, path: str, parent: Node | None, key: Any, place: Place) -> Any:
        """Return what stands for `value` in `Node.built`, and add its node if it is new."""
        if is_leaf(value):
            return value
        known = self._by_id.get(id(value))
        if known is not None:
            return known
        if self._is_shallow and not is_a(value, dict | list | tuple | deque) and not is_attribute_object(value):
            return MISSING
        if self._wraps_one_module(value):  # so that a later job may add or remove the wrapper
            path += "(wrapper)"
        while path in self.nodes:
            path += "'"
        node = Node(value, Form.OPAQUE, path, "", (key,), place, description(value))
        if parent is not None:
            node.parent = parent.path
            node.keys = (*parent.keys, key)
        self.nodes[path] = node
        self._by_id[id(value)] = node
        self._classify(node, parent, key)
        if is_a(value, nn.Module) or node.is_registry:
            self._enter_layers(node)
        elif node.place.keeper is Keeper.CHECKPOINT:
            self._whole.append(node)
        else:
            self._others.append(node)
        return node

    def _wraps_one_module(self, value: Any) -> bool:
        if not is_a(value, nn.Module) or is_a(value, torch.jit.ScriptModule):
            return False
        return self.locality.is_local(value) and len(value._modules) == 1

    def _enter_layers(self, node: Node) -> None:
        """Reach a module's layers and tensors at once, so that their paths lead through it and not its optimizer."""
        if node.is_registry:
            self._enter(node)
        elif node.form is Form.ATTRIBUTES:
            for name, form in _OWN_CONTAINERS.items():
                self._reach_own_container(node, name, form)
            self._others.append(node)

    def _reach_own_container(self, module: Node, name: str, form: Form) -> None:
        """A shortcut of `_reach` for the empty containers of a module, which are most of a model's nodes."""
        value = vars(module.value).get(name)
        if value is None or (module.only is not None and name not in module.only and form is Form.HOOKS):
            return
        path = f"{module.path}.{name}"
        if len(value) or id(value) in self._by_id or path in self.nodes:
            self._reach(value, path, module, name, module.place)
            return
        node = Node(value, form, path, module.path, (*module.keys, name), module.place, description(value))
        node.is_structure = form is not Form.HOOKS
        self.nodes[path] = node
        self._by_id[id(value)] = node

    def _enter(self, node: Node) -> None:
        if node.form is Form.OPTIMIZER_STATE or (not node.is_structure and self._is_exhausted(node)):
            return
        entries = self.entries(node)
        if node.form is Form.SET:
            node.built = entries
            return
        pickled = _pickled_attributes(node)
        for position, (key, value) in enumerate(entries.items()):
            if type(value) in SCALARS or id(value) in self._by_id:
                node.built[key] = self._by_id.get(id(value), value)
                continue
            place = self._place_inside(node, key)
            if key in pickled and pickled[key] is value:
                place = place._replace(keeper=Keeper.CHECKPOINT)
            node.built[key] = self._reach(value, self._path_inside(node, key, position), node, key, place)

    def _is_exhausted(self, node: Node) -> bool:
        """Count a node that is about to be entered. Beyond the limit for its kind, make it opaque instead."""
        is_data = node.place.part is Part.DATA or node.place.keeper is Keeper.CHECKPOINT
        group = (is_data, node.place.part)
        limit = _NODES
        if is_data:
            limit = _DATA_NODES
        if self._counts[group] < limit:
            self._counts[group] += 1
            return False
        if node.form in (Form.ATTRIBUTES, Form.DICT, Form.SEQUENCE, Form.SET) and not has_state_dict(node.value):
            node.form = Form.OPAQUE
            return True
        return False

    def _path_inside(self, node: Node, key: Any, position: int) -> str:
        if node.is_registry and node.keys[-1] == "_modules" and node.parent.endswith("(wrapper)"):
            return node.parent.removesuffix("(wrapper)")
        is_address = type(key) is int and key in self._by_id
        if is_address or not is_leaf(key):
            return f"{node.path}[#{position}]"
        return node.name_of(key)

    def _place_inside(self, node: Node, key: Any) -> Place:
        """Only registries, an optimizer's state and wrappers pass on that their weights are saved."""
        place = node.place
        if not place.has_saved_weights:
            return place
        if node.is_registry:
            is_saved = key not in vars(self.nodes[node.parent].value).get(NOT_PERSISTENT, ())
        elif is_a(node.value, Optimizer) and node.only is None:
            is_saved = key == "state"
        else:
            is_saved = node.only is not None
        return place._replace(has_saved_weights=is_saved)

    # ---- classifying ----------------------------------------------------------------------------------------------

    def _classify(self, node: Node, parent: Node | None, key: Any) -> None:
        value = node.value
        owner: Any = None
        if parent is not None:
            owner = parent.value
        if is_a(value, Tensor):
            node.form = Form.TENSOR
        elif is_a(value, np.ndarray):
            node.form = Form.ARRAY
        elif is_generator(value):
            node.form = Form.GENERATOR
        elif is_a(owner, nn.Module | Optimizer) and key in HOOKS and is_a(value, dict):
            node.form = Form.HOOKS
        elif is_a(owner, Optimizer) and key == "state" and is_a(value, dict):
            node.form = Form.OPTIMIZER_STATE
        elif is_a(value, dict | list | deque | set | tuple) and not has_state_dict(value):
            node.is_structure = is_structure_slot(parent, key)
            node.form = _container_form(node)
        elif type(value) in (partial, MethodType) and not self.locality.is_local(value):
            node.form = Form.FIXED
        elif _has_attributes(value):
            node.form = Form.ATTRIBUTES
            self._classify_object(node)

    def _classify_object(self, node: Node) -> None:
        value = node.value
        traits = self.locality.traits(class_of(value))
        if "<" in class_of(value).__qualname__:
            self.local_classes[class_of(value).__qualname__] = class_of(value)
        node.ignored = traits.local_fields
        if is_a(value, nn.Module):
            node.ignored = traits.local_fields | _TORCH_FIELDS
        if is_a(value, LazyModuleMixin):  # its first call turns it into another class, also after a restore
            node.only = ("training",)
        elif is_a(value, nn.Module) and traits.is_local:
            node.only = ("training", NOT_PERSISTENT, *REGISTRIES)
        elif traits.is_local:
            wrapped = (name for name, inner in attributes_of(value).items() if is_a(inner, _WRAPPED))
            node.only = (*wrapped, "collate_fn", "_loader")
        if not self._is_shallow:
            node.place = _place_of(value, node.place, is_local=traits.is_local, is_manager=traits.is_manager)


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
    if is_a(value, (type, FunctionType, MethodType, partial, ModuleType, torch.jit.ScriptModule)):
        return False
    return bool(type(value).__dictoffset__) or has_slots(type(value))


def _attributes(node: Node) -> dict[str, Any]:
    if has_slots(class_of(node.value)):
        found = attributes_of(node.value)
    else:
        found = dict(vars(node.value))
    if node.only is not None:
        found = {name: value for name, value in found.items() if name in node.only}
    for name in node.ignored:
        found.pop(name, None)
    return found


def _pickled_attributes(node: Node) -> Mapping[Any, Any]:
    """Return what an entry that chooses its pickled attributes has chosen. The checkpoint holds those."""
    if node.place.keeper is not Keeper.NOBODY or not is_attribute_object(node.value) or len(node.keys) > 2:
        return {}
    try:
        chosen = node.value.__getstate__()
    except Exception:  # the save reports what cannot be pickled
        return {}
    if type(chosen) is dict:
        return items_of(chosen)
    return {}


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
    if outer is Keeper.CHECKPOINT and not has_state_dict(value) and not is_local:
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
    kind: Any = type(value)
    if not issubclass(kind, Iterable) or issubclass(kind, nn.Module | Optimizer):
        return False
    if issubclass(kind, IterableDataset):
        return True
    is_of_torch = str(getattr(kind.__iter__, "__module__", "")).startswith("torch.utils.data.")
    return not is_of_torch and not hasattr(kind, "__getitem__")
