"""Updates arrays, containers, random generators and attribute objects in place from unpickled values.

Replacing such a value in the state would leave the object that the trainer uses unchanged.
"""

import random
from collections import deque
from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch

from .kinds import SCALARS, attributes_of, entries_of, is_attribute_object, nested_entries
from .objects.process import is_resource
from .secret_texts import has_placeholder, with_own_secrets


class CannotUpdate(ValueError):
    """A saved attribute cannot be put into the trainer's object."""


def with_entries(container: Any, entries: Mapping[Any, Any]) -> Any:
    """Return `container` with these entries: a new tuple, or any other container changed in place."""
    if isinstance(container, tuple):
        return vars(tuple)["__new__"](cast("Any", container).__class__, entries.values())  # also for a named tuple
    for key, each in entries.items():
        container[key] = each
    return container


def reused(given: Any, saved: Any, updated: dict[int, Any]) -> Any:
    """Return the value `saved`, made of the objects of `given` wherever they can take it.

    updated: by `id`, the saved value that each object has received. An object is not used for a second value.
    """
    kind = cast("type[object]", type(given))
    if has_placeholder(saved):
        return with_own_secrets(saved, given)
    if kind is not type(saved) or kind in SCALARS or given is saved:
        return saved
    if id(given) in updated:
        return given if updated[id(given)] is saved else saved
    if is_attribute_object(given):
        return _reused_object(given, saved, updated)
    if issubclass(kind, dict | list | tuple | deque) and (own := nested_entries(given)):
        entries = {key: reused(own.get(key), each, updated) for key, each in entries_of(saved).items()}
        if any(entries[key] is not each for key, each in entries_of(saved).items()):
            saved = with_entries(saved, entries)
    if not update_in_place(given, saved):
        return saved
    updated[id(given)] = saved
    return given


def _reused_object(given: object, saved: object, updated: dict[int, Any]) -> object:
    """Attributes that were not saved stay, because the class may have gained them, or may not pickle them."""
    is_immutable = cast("Any", type(given)).__hash__ not in (None, object.__hash__)
    updated[id(given)] = None if is_immutable else saved
    own = attributes_of(given)
    result = saved if is_immutable else given
    for name, each in attributes_of(saved).items():
        if not is_resource(own.get(name)):
            object.__setattr__(result, name, reused(own.get(name), each, updated))
    return result


def update_in_place(given: Any, saved: Any) -> bool:
    """Make `given` equal to `saved`, which has the same class. Returns False if that is not possible."""
    kind = cast("type[object]", type(given))
    if kind is np.ndarray and given.flags.writeable and (given.shape, given.dtype) == (saved.shape, saved.dtype):
        given[...] = saved
    elif issubclass(kind, list | bytearray) or (issubclass(kind, deque) and given.maxlen == saved.maxlen):
        given.clear()
        given.extend(saved)
        getattr(given, "__dict__", {}).update(getattr(saved, "__dict__", {}))
    elif issubclass(kind, set | dict) and kind.__module__ in ("builtins", "collections"):
        given.clear()
        given.update(saved)
    elif issubclass(kind, random.Random):
        given.setstate(saved.getstate())
    elif kind is torch.Generator:
        given.set_state(saved.get_state())
    elif kind is np.random.RandomState and str(given) == str(saved):  # the same bit generator
        given.set_state(saved.get_state(legacy=False))
    elif kind is np.random.Generator and str(given) == str(saved):
        update_in_place(given.bit_generator, saved.bit_generator)
    elif issubclass(kind, np.random.BitGenerator):
        given.__setstate__(saved.__getstate__())  # unlike `state`, this includes the count of spawned generators
    else:
        return False
    return True
