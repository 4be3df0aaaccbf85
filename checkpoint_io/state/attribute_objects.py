"""Gives `state_dict` and `load_state_dict` to attribute objects that hold tensors, such as a weight average.

Unpickling such an object would create new tensors and models, while the trainer goes on with the old ones. So its
attributes are saved one by one, and a restore updates them in place:

- A reference to another entry of the state, or to a layer or parameter of such an entry, is saved as that entry's name.
  The data is not saved twice. This also applies to keys of dicts, including keys that are the `id` of a parameter.
- A resource of the process, such as a process group or a callback, is not saved, and stays as it is. Only the
  stateful objects that it holds are saved, such as the gradient scaler of an `Accelerator`.
- Any other stateful object is saved by its state dict, and must exist before the restore.
"""

import os
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from copy import copy
from functools import cached_property
from multiprocessing.sharedctypes import Synchronized
from threading import Thread
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from ...protocol.host.credentials import secret_variables
from ..deepspeed_engines import is_engine
from .comparing import memory_of, overlaps_itself, same_bits
from .engines import stand_in
from .entry_errors import naming_entry
from .in_place import CannotUpdate, reused, update_in_place, with_entries
from .kinds import (
    SCALARS,
    Bookkeeping,
    UnsavableState,
    attributes_of,
    entries_of,
    has_plain_attributes,
    has_state_dict,
    is_attribute_object,
    is_power_sgd_state,
    is_saved_by_loader,
    is_stateful,
    nested_entries,
)
from .objects.process import is_resource
from .secret_texts import with_placeholders
from .subclasses import address_of, is_wrapper, plain_parts

CLASS = "__object_v1__"
"""The key that marks a saved mapping as the attributes of an object. It holds the class, or a local class's name."""
_UNBOUND = SCALARS | {np.ndarray}
_STATE_DICT = "__state_dict__"
_MARK = "<perdure> "
_UNSAVED, _SAME, _DATA, _ID = (_MARK + each for each in ("not saved", "same as ", "data of ", "id of "))


def needs_adapter(value: object) -> bool:
    """Whether `value` is an attribute object that cannot be saved as one pickled value."""
    return is_attribute_object(value) and _is_bound([value], {})


def _is_bound(values: list[Any], seen: dict[int, object]) -> bool:
    """Whether any of `values` holds something that pickling would duplicate or reject.

    This descends one level at a time, so that the tuples and arrays of a replay buffer cost no call each. The answer
    is not kept, because an object may gain its first tensor in any step.
    """
    inside: list[Any] = []
    for value in values:
        kind = cast("type[object]", type(value))
        if kind in _UNBOUND or id(value) in seen:
            continue
        seen[id(value)] = value
        if kind in (tuple, list, deque):
            inside.extend(value)
        elif kind is dict:
            inside.extend(value.values())
        elif issubclass(value.__class__, Tensor | torch.Generator | DataLoader | Synchronized) or is_stateful(value):
            return True
        elif is_attribute_object(value):
            if is_power_sgd_state(value):
                return True
            attributes = attributes_of(value).values()
            pickles_all = kind.__getstate__ is object.__getstate__
            if "<" in kind.__qualname__ or (pickles_all and any(map(_cannot_be_pickled, attributes))):
                return True
            inside.extend(attributes)
        else:
            inside.extend(entries_of(value).values())
    return not _UNBOUND.issuperset(map(type, inside)) and _is_bound(inside, seen)


def _cannot_be_pickled(value: Any) -> bool:
    return is_resource(value) and value.__class__.__module__ != "logging"


class References(Bookkeeping):
    """Names the stateful objects of a state, and the layers, parameters and buffers of its modules."""

    def __init__(self, state: object) -> None:
        self._state = state

    @cached_property
    def _objects(self) -> dict[str, Any]:
        return dict(_named(self._state, ""))

    @cached_property
    def _names(self) -> dict[object, str]:
        """The name of each object by its `id`, and of each tensor also by its memory."""
        names: dict[object, str] = {id(each): name for name, each in self._objects.items()}
        names |= {memory_of(each): name for name, each in self._objects.items() if _has_memory(each)}
        return names

    def stand_in(self, value: Any, name: str) -> Any:
        """Return what is saved in place of the stateful object `value`; see `engines.py`."""
        return stand_in(value, name, lambda: self._objects)

    def name_of(self, value: Any) -> str | None:
        """Return the text that is saved in place of `value`, or None if it is not a reference."""
        names = self._names
        if id(value) in names:
            return _SAME + names[id(value)]
        if _has_memory(value) and (name := names.get(memory_of(value))):
            return _DATA + name
        if isinstance(value, nn.Module) and type(value).__name__ in ("DistributedDataParallel", "OptimizedModule"):
            return _UNSAVED if all(map(self.name_of, value.children())) else None
        return None

    def key_of(self, key: Any) -> Any:
        names = self._names
        if type(key) is int and key in names:
            return _ID + names[key]
        return self.name_of(key) or key

    def resolve(self, text: str, default: Any) -> Any:
        """Return what a result of `name_of` or `key_of` stands for, or `default` if this state does not have it."""
        for prefix in (_SAME, _DATA, _ID):
            if (found := self._objects.get(text.removeprefix(prefix))) is not None:
                return found if prefix == _SAME else found.data if prefix == _DATA else id(found)
        return default


def _has_memory(value: object) -> bool:
    return isinstance(value, Tensor) and bool(address_of(value))


def _named(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, nn.Module):
        yield from cast("Any", value).named_modules(prefix=name)
        yield from value.named_parameters(name)
        yield from value.named_buffers(name)
    elif is_stateful(value) or isinstance(value, nn.Parameter):
        yield name, value
        for key, each in getattr(value, "__dict__", {}).items():
            if issubclass(each.__class__, DataLoader):  # its wrapper saves the position
                yield f"{name}.{key}", each
    elif isinstance(value, Mapping | list):
        for key, each in nested_entries(value).items():
            yield from _named(each, f"{name}.{key}" if name else str(key))


class AttributeAdapter:
    """Makes the attribute object `value` stateful. `name` is its name in the state."""

    def __init__(self, value: Any, name: str, references: References) -> None:
        self.value = value
        self._name = name
        self._references = references
        self._secrets: Mapping[str, str] = {}

    def state_dict(self) -> Any:
        self._secrets = secret_variables(os.environ)
        return self._encoded(self.value, self._name, ())

    def load_state_dict(self, state: Any) -> None:
        """Update the object. If `value` is None, create one. Raises CannotUpdate."""
        self.value = _Update(self._references).merged(self.value, state, self._name)

    def _encoded(self, value: Any, name: str, parents: tuple[int, ...]) -> Any:
        if type(value) in (str, bytes):
            return with_placeholders(value, self._secrets)
        if type(value) in SCALARS:
            return value
        if id(value) in parents:
            return _UNSAVED
        if is_resource(value):
            return self._encoded_resource(value, name, parents)
        if reference := self._references.name_of(value):
            return reference
        if is_engine(value):
            raise UnsavableState(f"{name!r} is a DeepSpeed engine inside an object: pass it as an entry of its own")
        if is_stateful(value) and self._references.stand_in(value, name) is not value:
            return _UNSAVED
        if is_stateful(value):
            with naming_entry(name):
                return {_STATE_DICT: value.state_dict()}
        if parents and is_saved_by_loader(value):
            return _UNSAVED
        if issubclass(value.__class__, Synchronized):
            return value.get_obj().value
        if issubclass(value.__class__, DataLoader):
            raise UnsavableState(
                f"{name!r} is a DataLoader, which does not know its position: wrap it in perdure.ResumableLoader"
            )
        is_object = needs_adapter(value) if parents else is_attribute_object(value)
        entries = attributes_of(value) if is_object else nested_entries(value)
        keys = map(self._references.key_of, entries)
        parents = (*parents, id(value))
        made = {k: self._encoded(each, f"{name}.{k}", parents) for k, each in zip(keys, entries.values(), strict=True)}
        kind = value.__class__
        if is_object:
            return {CLASS: _saved_class(kind), **made}
        return _container_like(value, made) if made or issubclass(kind, dict) else value

    def _encoded_resource(self, resource: Any, name: str, parents: tuple[int, ...]) -> Any:
        """What a thread holds is left out too, because it may change during the save."""
        if not has_plain_attributes(resource.__class__) or issubclass(resource.__class__, Thread):
            return _UNSAVED
        parts = {key: part for key, part in attributes_of(resource).items() if _is_stateful_part(part)}
        if parents and not parts:
            return _UNSAVED
        omitted = (*parents, id(resource))
        if parents:  # a trainer that holds both a model and its Accelerator saves that model once
            omitted += tuple(map(id, attributes_of(self.value).values()))
        made = {key: self._encoded(part, f"{name}.{key}", omitted) for key, part in parts.items()}
        return {CLASS: _saved_class(resource.__class__), **made}


def _saved_class(kind: type) -> type | str:
    if "<" in kind.__qualname__:
        return kind.__qualname__
    return kind


def _is_stateful_part(value: Any) -> bool:
    """Whether `value` is a stateful object or a list of those. A loader's position is saved by its wrapper."""
    if value.__class__ is list:
        return bool(value) and all(map(_is_stateful_part, value))
    return has_state_dict(value) and not isinstance(value, DataLoader)


def _container_like(container: Any, entries: dict[Any, Any]) -> Any:
    kind = container.__class__
    if not issubclass(kind, Mapping):
        return with_entries(copy(container), entries)
    if kind is defaultdict:
        return defaultdict(factory if isinstance(factory := container.default_factory, type) else None, entries)
    return container.__class__(entries) if kind.__module__ == "collections" else entries


class _Update:
    """One call of `AttributeAdapter.load_state_dict`."""

    def __init__(self, references: References) -> None:
        self._references = references
        self._updated: dict[int, Any] = {}
        self._filled: dict[int, Tensor] = {}
        """The saved tensor that each storage has received, by its address."""

    def merged(self, given: Any, saved: Any, name: str) -> Any:
        """Return the value that `saved` encodes, which is `given` itself if that can be updated."""
        if _is_reference(saved):
            return given if self._references.name_of(given) == saved else self._references.resolve(saved, given)
        if self._references.name_of(given):
            given = None  # the attribute no longer refers to the model, which must not be overwritten
        if issubclass(given.__class__, Synchronized):
            given.get_obj().value = saved
            return given
        if isinstance(saved, Tensor):
            return self._tensor(given, saved) if isinstance(given, Tensor) else saved
        kind = saved.__class__
        if issubclass(kind, Mapping):
            return self._mapping(given, saved, name)
        if kind is torch.device and isinstance(given, torch.device):
            return given  # this rank may have another GPU now
        if not issubclass(kind, list | tuple | deque) or set(map(type, saved)) <= {int, float}:
            return reused(given, saved, self._updated)
        own = entries_of(given)
        entries = {at: self.merged(own.get(at), each, f"{name}.{at}") for at, each in enumerate(saved)}
        made = with_entries(copy(saved), entries)
        return (
            given if given.__class__ is saved.__class__ and self._take(given) and update_in_place(given, made) else made
        )

    def _take(self, given: object) -> bool:
        """Return whether `given` is free to take a saved value. A fresh object may use one list for two attributes."""
        is_free = id(given) not in self._updated
        self._updated.setdefault(id(given), given)
        return is_free

    def _mapping(self, given: Any, saved: Any, name: str) -> Any:
        if CLASS in saved:
            return self._object(given, saved, name)
        if _STATE_DICT in saved:
            if not is_stateful(given):
                raise CannotUpdate(
                    f"{name!r} was an object with a state dict when it was saved, and does not exist yet; create it"
                    " before the restore, or keep a copy of its state_dict() in this attribute"
                )
            given.load_state_dict(saved[_STATE_DICT])
            return given
        own = entries_of(given)
        made = dict[Any, Any]()
        for label, each in saved.items():
            key = self._references.resolve(label, label) if _is_reference(label) else label
            if _is_reference(key):
                raise CannotUpdate(f"{name!r} has the key {key!r}; restore it together with that entry of the state")
            made[key] = self.merged(own.get(key), each, f"{name}.{label}")
        if not issubclass(given.__class__, Mapping) or not self._take(given):
            return _container_like(saved, made)
        if list(map(id, given.values())) != list(map(id, made.values())) or given.keys() != made.keys():
            given.clear()
            with_entries(given, made)
        return given

    def _object(self, given: Any, saved: Any, name: str) -> object:
        kind = saved[CLASS]
        if given.__class__.__qualname__ != getattr(kind, "__qualname__", kind):
            if isinstance(kind, str):
                raise CannotUpdate(f"{name!r} was saved as a {kind}; create it before the restore")
            given = given if is_attribute_object(given) and not self._updated else kind.__new__(kind)
        self._take(given)
        own = attributes_of(given)
        for key, value in saved.items():
            if key == CLASS:
                continue
            if key not in own and _is_reference(value) and value == _UNSAVED:
                continue  # neither the object nor the checkpoint has a value
            object.__setattr__(given, key, self.merged(own.get(key), value, f"{name}.{key}"))
        return given

    def _tensor(self, given: Tensor, saved: Tensor) -> Tensor:
        """Fill `given` if it owns its memory. A view may be a slice of the dataset, and stays only if it is right."""
        if saved.is_sparse:
            return saved.to(given.device)
        if not address_of(given) or is_wrapper(given) or is_wrapper(saved):
            return given if address_of(given) and memory_of(given) == memory_of(saved) else saved
        (own,) = plain_parts(given)
        (data,) = plain_parts(saved)
        storage = own.untyped_storage()
        if (own.shape, own.dtype) != (data.shape, data.dtype):
            return saved if given.is_cpu else saved.to(given.device)
        if not given.requires_grad and (own.nbytes < storage.nbytes() or overlaps_itself(own)):
            return given if same_bits(given, saved) else saved.to(given.device)
        if memory_of(self._filled.setdefault(own.data_ptr(), saved)) != memory_of(saved):
            return saved.to(given.device)
        with torch.inference_mode():
            own.copy_(data)
        return given


def _is_reference(value: object) -> bool:
    return isinstance(value, str) and value.startswith(_MARK)
