"""Updates values in place that were pickled whole: tuples of parameters, arrays, lists and random generators.

Replacing such a value in the state would leave the object that the trainer uses unchanged.
"""

import random
from collections import deque
from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from .plan import MismatchReasons, overlaps_itself


def entries_of(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a container by key or index. Anything else has none."""
    if isinstance(value, Mapping):
        return cast("Mapping[Any, Any]", value)
    is_sequence = isinstance(value, tuple | list | deque)
    return dict(enumerate(cast("list[Any]", value))) if is_sequence else {}


def contains_tensors(value: Any) -> bool:
    return isinstance(value, Tensor | torch.Generator) or any(map(contains_tensors, entries_of(value).values()))


def merged(name: str, given: Any, saved: Any, filled: set[int] | None) -> Any:
    """Fill the tensors and generators of `given` from `saved`, and return `saved` with them in place of its own.

    filled: the addresses of the tensors that are already filled, which must keep their contents. None: only check.

    Raises MismatchReasons.
    """
    if not contains_tensors(given):
        return saved
    if isinstance(given, torch.Generator) and isinstance(saved, torch.Generator):
        return given if filled is None else given.set_state(saved.get_state())
    if isinstance(given, Tensor) and isinstance(saved, Tensor) and _alike(given, saved):
        return given if filled is None else _filled(given, saved, filled)
    own, entries = entries_of(given), entries_of(saved)
    if not own or any(key not in entries and contains_tensors(each) for key, each in own.items()):
        raise MismatchReasons([f"{name!r} contains tensors that do not fit the saved ones in number, shape or dtype"])
    entries = {key: merged(name, own.get(key), each, filled) for key, each in entries.items()}
    return saved if filled is None else _with_entries(saved, entries)


def _filled(given: Tensor, saved: Tensor, filled: set[int]) -> Tensor:
    """Fill and return `given`, unless its memory is shared and must hold other data, as in a fresh `(zeros, zeros)`."""
    if given.data_ptr() in filled or overlaps_itself(given):
        saved = saved.to(given.device)
        return given if torch.equal(given, saved) else saved
    filled.add(given.data_ptr())
    with torch.inference_mode():
        return given.copy_(saved)


def _with_entries(container: Any, entries: Mapping[Any, Any]) -> Any:
    if isinstance(container, tuple):
        return vars(tuple)["__new__"](cast("Any", container).__class__, entries.values())  # also for a named tuple
    for key, each in entries.items():
        container[key] = each
    return container


def reused(given: Any, saved: Any, updated: set[int]) -> Any:
    """Return the value `saved`, made of the arrays, containers and generators of `given` wherever they can take it.

    updated: the `id` of each object that was already updated. Such an object is not used for a second value.
    """
    kind = cast("type[object]", type(given))
    if kind is not type(saved) or given is saved or id(given) in updated:
        return saved
    if kind is dict or (kind in (list, tuple, deque) and not set(map(type, given)) <= {int, float}):
        own = entries_of(given)
        entries = {key: reused(own.get(key), each, updated) for key, each in entries_of(saved).items()}
        saved = _with_entries(saved, entries)
    if not _update_in_place(given, saved):
        return saved
    updated.add(id(given))
    return given


def _update_in_place(given: Any, saved: Any) -> bool:
    """Make `given` equal to `saved`, which has the same class. Returns False if that is not possible."""
    kind = cast("type[object]", type(given))
    if kind is np.ndarray and given.flags.writeable and (given.shape, given.dtype) == (saved.shape, saved.dtype):
        given[...] = saved
    elif kind in (list, bytearray, set) or (kind is deque and given.maxlen == saved.maxlen):
        given.clear()
        (given.update if kind is set else given.extend)(saved)
    elif kind is random.Random:
        given.setstate(saved.getstate())
    elif kind is np.random.RandomState and str(given) == str(saved):  # the same bit generator
        given.set_state(saved.get_state(False))
    elif kind is np.random.Generator and str(given) == str(saved):
        given.bit_generator.state = saved.bit_generator.state
    else:
        return False
    return True


def _alike(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and one.dtype == other.dtype
