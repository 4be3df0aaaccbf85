"""The nodes of a graph, and the tests on values that run no code of the trainer."""

import datetime
import decimal
import enum
import fractions
import os
import uuid
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import PurePath
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler
from xxhash import xxh3_64_hexdigest

from ....protocol.host.credentials import SHORTEST, secret_variables, without_values
from ..class_cache import cache_by_class
from ..kinds import SCALARS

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
_TUPLE_DEPTH = 16
_SHOWN = 80

_CONTAINERS = frozenset({dict, OrderedDict, list, set, Tensor, nn.Parameter})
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
    """A random number generator."""
    ITERATOR = enum.auto()
    OPAQUE = enum.auto()
    """Only its identity is known."""


SIZED_FORMS = (Form.DICT, Form.SEQUENCE, Form.SET)  # mutable containers whose entries are compared one by one
CONTAINER_FORMS = (Form.HOOKS, *SIZED_FORMS)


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


class HasWorkers:
    """Base class of a loader that starts worker processes."""

    def _worker_copy(self) -> Any:
        """Return their `worker_copies.WorkerCopy`."""
        raise NotImplementedError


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
    built: dict[Any, Any]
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


Slot = tuple[Node, Any]
"""An attribute or entry: the node of its owner, and its name or key."""


def without_empty(nodes: Iterable[Node], kept: Collection[Node] = ()) -> list[Node]:
    """Leave out the containers that were built empty and still are, except `kept`. They are most of a model's nodes."""
    return [
        node
        for node in nodes
        if node.built or node.form not in CONTAINER_FORMS or node.value is MISSING or len(node.value) or node in kept
    ]


def class_of(value: object) -> Any:
    return type(value)


def is_a(value: object, kinds: Any) -> bool:
    """Like `isinstance`, but runs no code of a proxy."""
    return issubclass(type(value), kinds)


def is_leaf(value: Any, depth: int = _TUPLE_DEPTH) -> bool:
    """Return whether `value` is immutable data, whose identity does not matter."""
    kind = class_of(value)
    if kind in SCALARS:
        return True
    if kind is tuple or kind is frozenset:
        return depth > 0 and len(value) <= WIDTH and all(is_leaf(item, depth - 1) for item in value)
    return kind not in _CONTAINERS and _is_immutable(kind)


@cache_by_class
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
    if type(value) is MethodType:  # each access creates a new bound method
        return bool(built == value)
    return is_leaf(value) and is_leaf(built) and bool(built == value)


def mark_of(value: Any) -> Any:
    """Return what recognizes `value` later without keeping it alive."""
    if is_leaf(value):
        return value
    return id(value)


def description(value: Any) -> str:
    """Return a short text about a value, or an item of `Node.built`, that is the same in every process."""
    if type(value) is Node:
        return value.description
    if value is MISSING:
        return "nothing"
    if is_leaf(value):
        return _shown(value)
    if is_a(value, (list, tuple, dict, set)):
        return f"{_with_article(class_of(value).__name__)} of {builtin_of(value).__len__(value)}"
    if is_a(value, Tensor) and not is_lazy(value) and not value.is_nested:
        return f"a tensor of shape {list(value.shape)}"
    if type(value) is np.ndarray:
        return f"an array of shape {list(value.shape)}"
    return _description_by_name(value)


def _shown(leaf: Any) -> str:
    text = repr(leaf)
    if len(text) >= SHORTEST:
        text = without_values(text, secret_variables(os.environ).values())
    return text[:_SHOWN]


def _description_by_name(value: Any) -> str:
    if is_a(value, LRScheduler):  # its state dict leaves the optimizer out
        return f"{_with_article(class_of(value).__name__)} for {description(own_dict(value).get('optimizer'))}"
    if type(value) is MethodType:
        return description(value.__func__)
    if type(value) is FunctionType and value.__name__ == "<lambda>":
        constants = [constant for constant in value.__code__.co_consts if is_leaf(constant)]
        return f"a lambda ({xxh3_64_hexdigest(repr((value.__code__.co_names, constants)).encode())[:4]})"
    if is_a(value, (FunctionType, type)):
        return value.__name__
    return _with_article(class_of(value).__name__)


@lru_cache(maxsize=1024)
def _with_article(noun: str) -> str:
    if noun.startswith(tuple("AEIOaeio")):
        return f"an {noun}"
    return f"a {noun}"


def own_dict(value: object) -> dict[str, Any]:
    return value.__dict__


def items_of(mapping: Any) -> dict[Any, Any]:
    """Return a copy of a dict's entries without running methods of a subclass."""
    if class_of(mapping) is dict:
        return mapping.copy()
    base: Any = dict
    if is_a(mapping, OrderedDict):
        base = OrderedDict
    return dict(base.items(mapping))


def builtin_of(container: object) -> Any:
    """Return the built-in class of a container. Its methods are safe, whereas those of a subclass may load samples."""
    if type(container) is dict:
        return dict
    return next(kind for kind in (list, tuple, dict, set, frozenset, deque) if is_a(container, kind))


def items_in(container: Any) -> list[Any]:
    """Return the items of a sequence or set without running methods of a subclass."""
    return list(builtin_of(container).__iter__(container))


@cache_by_class
def has_slots(kind: type) -> bool:
    return any(vars(base).get("__slots__") for base in kind.__mro__)


def is_bulk(container: Any, part: Part) -> bool:
    if len(container) <= WIDTH:
        return False
    if part is Part.DATA or len(container) > _TENSOR_WIDTH:
        return True
    items = items_in(container)
    if is_a(container, dict):
        items = list(items_of(container).values())
    return not any(is_a(item, Tensor | nn.Module) for item in items[:8])
