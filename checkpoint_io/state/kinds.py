"""Defines what a state consists of. Save, restore, rescue and rehearsal all classify entries with these functions.

- A *stateful* object has `state_dict` and `load_state_dict`. Its state dict is saved, and a restore hands it back.
- An *ordinary* module or optimizer is a stateful object whose state dict only lists what it holds. No code of the
  trainer runs in its `state_dict`, so the call has no side effect, and may be made late or not at all.
- A *container* is a mapping or a list. Stateful objects may be anywhere in containers.
- An *attribute object* keeps all its data in attributes, as a dataclass does. If pickling would detach it from the
  trainer's tensors, `attribute_objects.py` makes it stateful. Otherwise it is a value.
- A *plain tensor* is, as in torch, a tensor that is neither a DTensor nor another subclass that wraps tensors.
- A *leaf* is a tensor, or a *value*, which is pickled whole. `subclasses.py` splits tensors that wrap other tensors.
"""

import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from inspect import signature
from operator import attrgetter
from types import FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, cast

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from ...protocol.errors import PerdureError
from .class_cache import cache_by_class

SCALARS = frozenset({int, float, bool, complex, str, bytes, type(None)})
PER_RANK = "#per rank"
"""Ends the name of a tensor that is known to be no shard of the weights, although the ranks may differ in it."""
_CONTAINERS = frozenset({dict, OrderedDict, defaultdict, list, tuple})
_SEARCH_DEPTH = 4
"""How many levels of attributes `objects_in` searches."""
_LATE_DEPTH = 3
_SEARCH_ENTRIES = 100_000
"""Larger containers are not searched, because a loader may hold a list with millions of samples."""
_MOST_PATHS = 10**9
"""A save follows every path through the containers of a state. This many would take it an hour."""


class UnsavableState(PerdureError, TypeError, ValueError):
    """The state has an entry that no checkpoint can hold. The job ends, because a restart would fail again.

    Example:
        ```python
        round.checkpointer.save(step, {"schedule": lambda step: 0.1})  # raises: a lambda cannot be pickled
        ```
    """


class OptionalState:
    """Base class of entries that perdure adds. A checkpoint may lack them, and a restore does not check them."""

    loads_first = False
    """The entry prepares other objects for their state dicts."""


class ResizingState:
    """Base class of a top-level entry whose adapter fits it to another world size, and reports that by itself."""


class Bookkeeping:
    """Base class of perdure's objects that refer to a state's objects only to observe them. No search enters it."""


class LateState(OptionalState, Bookkeeping):
    """Base class of an entry that completes all others (`walk/`). It is saved after them, and restored around them."""

    RECORD = "record"
    """The key of the value in its state dict that `prepare` needs."""
    at_boundary = False
    """The state is saved only between two steps, so the entry also holds that a whole model is in evaluation mode."""
    per_rank_entries: tuple[str, ...] = ()
    """Top-level entries that `prepare` has found to be no shards of the weights; see `PER_RANK`."""

    def state_dict(self) -> dict[str, Any]:
        return self.state_dict_beside(None)

    def state_dict_beside(self, saved: object, *, is_quick: bool = False) -> dict[str, Any]:
        """Like `state_dict`, but without the tensors in `saved`. is_quick: this is a snapshot for a rescue."""
        raise NotImplementedError

    def prepare(self, record: Any) -> None:
        """Give the objects the structure that their saved state dicts need."""
        raise NotImplementedError

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Complete the restore, after all other state dicts are loaded."""
        raise NotImplementedError

    def find_obstacle(self) -> str | None:
        """After a fault, return why the latest snapshot must not be saved, or None."""
        raise NotImplementedError


def late_entries(state: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the `LateState` entries of a state with their flattened names. They may be inside dicts."""
    for key, entry in entries_of(state).items():
        if issubclass(entry.__class__, LateState):
            yield f"{name}{key}", entry
        elif entry.__class__ is dict and name.count(".") < _LATE_DEPTH:
            yield from late_entries(entry, f"{key}.")


def is_stateful(value: Any) -> bool:
    """Like `isinstance(value, Stateful)`, but False for a class, and if `state_dict` needs arguments.

    For a mapping or list the class is inspected, because many dict subclasses treat any attribute as a key.
    """
    kind = cast("type[object]", type(value))
    if kind in SCALARS or kind in _CONTAINERS or isinstance(value, Tensor | type):
        return False
    where = kind if isinstance(value, Mapping | list) else value
    has_methods = callable(getattr(where, "state_dict", None)) and callable(getattr(where, "load_state_dict", None))
    return has_methods and not needs_arguments(kind)


def has_state_dict(value: object) -> bool:
    """Like `is_stateful`, but runs no code of the instance."""
    kind = type(value)
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and not needs_arguments(kind)


@cache_by_class
def needs_arguments(kind: Any) -> bool:
    """Whether the class has a `state_dict` that only its owner can call, as litdata's datasets do."""
    method = getattr(kind, "state_dict", None)
    if not isinstance(method, FunctionType):
        return False
    parameters = list(signature(method, follow_wrapped=False).parameters.values())[1:]
    named = (one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD))
    return any(parameter.default is parameter.empty for parameter in named)


def is_saved_by_loader(value: object) -> bool:
    """Whether `value` is a dataset whose state only its loader can save, whatever else refers to it."""
    return issubclass(type(value), Dataset) and needs_arguments(type(value))


def is_ordinary(value: Any) -> bool:
    """Whether `value` is a module or optimizer whose state dict no override and no hook of the trainer changes."""
    if isinstance(value, nn.Module):
        return all(map(_is_ordinary_layer, value.modules()))
    hooks = "_optimizer_state_dict_pre_hooks", "_optimizer_state_dict_post_hooks"
    return isinstance(value, Optimizer) and inherits(value, Optimizer, "state_dict") and not _hooks_of(value, *hooks)


def _is_ordinary_layer(module: nn.Module) -> bool:
    if not inherits(module, nn.Module, "state_dict", "get_extra_state", "_save_to_state_dict"):
        return False
    return all(map(_is_neutral, _hooks_of(module, "_state_dict_pre_hooks", "_state_dict_hooks")))


def _is_neutral(hook: Any) -> bool:
    """Whether a state dict hook is one of torch's that only rename entries, or reshard FSDP2's parameters."""
    home = str(getattr(getattr(hook, "func", hook), "__module__", ""))
    neutral = "fsdp_param", "fsdp_param_group", "checkpoint_wrapper"
    return home.startswith("torch.distributed.") and home.endswith(neutral)


def _hooks_of(value: object, *registries: str) -> list[Any]:
    hooks: list[Any] = []
    for name in registries:
        if registry := getattr(value, name, None):
            hooks += registry.values()
    return hooks


def inherits(value: object, base: type, *methods: str) -> bool:
    """Whether neither the class of `value` nor the instance replaces these methods of `base`."""
    methods_of = attrgetter(*methods)
    return methods_of(type(value)) == methods_of(base) and vars(value).keys().isdisjoint(methods)


def loads_by_default(optimizer: Optimizer) -> bool:
    """Whether no hook or override takes part in `optimizer.load_state_dict`."""
    hooks = "_optimizer_load_state_dict_pre_hooks", "_optimizer_load_state_dict_post_hooks"
    return inherits(optimizer, Optimizer, "load_state_dict") and not _hooks_of(optimizer, *hooks)


def only_copies(module: nn.Module) -> bool:
    """Whether `module.load_state_dict` does nothing but copy each entry to the tensor that `state_dict` lists."""
    for layer in module.modules():
        hooks = _hooks_of(layer, "_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")
        is_default = inherits(layer, nn.Module, "load_state_dict", "_load_from_state_dict", "set_extra_state")
        if not (is_default and _is_ordinary_layer(layer) and all(map(_is_neutral, hooks))):
            return False
    return True


def has_default_loading(module: nn.Module, key: str) -> bool:
    """Whether no hook or override can change how `module.load_state_dict` treats the entry `key`."""
    if key.endswith("_extra_state") or type(module).load_state_dict is not nn.Module.load_state_dict:
        return False
    inside: Any = module
    default = vars(nn.Module)["_load_from_state_dict"]
    for part in key.split("."):
        if inside.__class__._load_from_state_dict is not default or inside._load_state_dict_pre_hooks:
            return False
        if part not in inside._modules or (inside := inside._modules[part]) is None:
            break
    return True


def find_definition(module: str, qualname: str) -> Any:
    """Return the class or function of this name, or None. Never imports its module."""
    try:
        return attrgetter(qualname)(sys.modules.get(module))
    except AttributeError:
        return None


def is_data(value: Any) -> bool:
    """Whether a container holds only scalars, as a history of metrics does. It is no model, so it may have grown."""
    if issubclass(value.__class__, dict | list | tuple):
        return all(map(is_data, nested_entries(value).values()))
    return type(value) in SCALARS


def all_scalars(entries: Iterable[Any]) -> bool:
    """Whether all entries are scalars. Checks each type once, because long lists of numbers are common."""
    return set(map(type, entries)) <= SCALARS


def entries_of(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a mapping, list, tuple or deque by key or index. Anything else has none."""
    if isinstance(value, Mapping):
        return cast("Mapping[Any, Any]", value)
    return dict(enumerate(cast("list[Any]", value))) if isinstance(value, tuple | list | deque) else {}


def nested_entries(value: Any) -> Mapping[Any, Any]:
    """Like `entries_of`, but empty for a sequence of scalars, in which there is nothing to find."""
    if type(value) is dict:
        return cast("Mapping[Any, Any]", value)
    is_flat = isinstance(value, (tuple, list, deque)) and all_scalars(cast("list[Any]", value))
    return {} if is_flat else entries_of(value)


def refuse_endless_entries(entries: Mapping[str, Any]) -> None:
    """Raise UnsavableState for an entry whose containers are shared at so many levels that no save would end."""
    counts: dict[int, int] = {}
    for name, entry in entries.items():
        with suppress(RecursionError):  # the save refuses an entry that is too deep
            if _count_paths(entry, counts) > _MOST_PATHS:
                raise UnsavableState(
                    f"{name!r} has over {_MOST_PATHS:,} paths through its lists and dicts, because they refer to the"
                    " same ones at many levels, and a save follows every path; store indices instead of references"
                )


def _count_paths(value: Any, counts: dict[int, int]) -> int:
    """counts: the results so far by `id`, so that each container is entered once."""
    if type(value) not in _CONTAINERS:
        return 0
    if id(value) not in counts:
        counts[id(value)] = 0  # in case it contains itself
        counts[id(value)] = 1 + sum(_count_paths(each, counts) for each in nested_entries(value).values())
    return counts[id(value)]


def is_attribute_object(value: object) -> bool:
    """Whether `value` keeps all its data in attributes, and is neither stateful nor a container."""
    return has_plain_attributes(type(value)) and not is_stateful(value)


def is_power_sgd_state(value: object) -> bool:
    """Whether `value` is PowerSGD's state, which logs a warning and loses its process group whenever it is pickled."""
    home = sys.modules.get("torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook")
    return issubclass(type(value), getattr(home, "PowerSGDState", ()))


@cache_by_class
def has_plain_attributes(kind: Any) -> bool:
    """Whether an instance of `kind` is no more than its attributes."""
    base: Any = SimpleNamespace if issubclass(kind, SimpleNamespace) else object
    # A class that is implemented in C, a singleton or an enum has its own way to be created or pickled.
    is_usual = all(getattr(kind, name) is getattr(base, name) for name in ("__new__", "__reduce__", "__reduce_ex__"))
    return is_usual and kind.__module__ != "builtins" and not issubclass(kind, Mapping | DataLoader | DeviceMesh)


def attributes_of(value: object) -> dict[str, Any]:
    """Return the instance attributes of an object, including those in slots."""
    slotted = (base for base in type(value).__mro__ if "__slots__" in vars(base))
    slots = (name for base in slotted for name, each in vars(base).items() if isinstance(each, MemberDescriptorType))
    return {name: getattr(value, name) for name in slots if hasattr(value, name)} | dict(getattr(value, "__dict__", {}))


def objects_in(value: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the tensors, meshes, modules, optimizers and data loaders that `value` refers to, each once with a name.

    This searches containers and the attributes of stateful objects and attribute objects, and calls no `state_dict`.
    """
    return _objects_in(value, name, _SEARCH_DEPTH, {})


def _objects_in(value: Any, name: str, depth: int, seen: dict[int, object]) -> Iterator[tuple[str, Any]]:
    if id(value) in seen or depth < 0 or isinstance(value, Bookkeeping):
        return
    seen[id(value)] = value
    inside: Mapping[Any, Any] = {}
    if isinstance(value, Tensor | DeviceMesh | nn.Module | Optimizer | DataLoader):
        yield name, value
    elif is_stateful(value) or (is_attribute_object(value) and not isinstance(value, Dataset)):
        inside = attributes_of(cast("object", value))
        depth = depth - 1
    elif isinstance(value, Mapping | list | tuple) and len(cast("Any", value)) <= _SEARCH_ENTRIES:
        inside = nested_entries(value)
    for key, each in list(inside.items()):
        if type(each) not in SCALARS:
            label = key if isinstance(key, str | int) else type(key).__name__
            yield from _objects_in(each, f"{name}/{label}" if name else str(label), depth, seen)
