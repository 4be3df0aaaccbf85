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

from .plan import Misfit


def entries_of(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a container by key or index. Anything else has none."""
    if isinstance(value, Mapping):
        return cast("Mapping[Any, Any]", value)
    is_sequence = isinstance(value, tuple | list | deque)
    return dict(enumerate(cast("list[Any]", value))) if is_sequence else {}


def contains_tensors(value: Any) -> bool:
    return isinstance(value, Tensor | torch.Generator) or any(map(contains_tensors, entries_of(value).values()))


def merged(name: str, given: Any, saved: Any, *, dry_run: bool = False) -> Any:
    """Fill the tensors and generators of `given` from `saved`, and return `saved` with them in place of its own.

    Raises Misfit. With `dry_run` nothing is changed.
    """
    if not contains_tensors(given):
        return saved
    if isinstance(given, torch.Generator) and isinstance(saved, torch.Generator):
        return given if dry_run else given.set_state(saved.get_state())
    if isinstance(given, Tensor) and isinstance(saved, Tensor) and _alike(given, saved):
        with torch.inference_mode():
            return given if dry_run else given.copy_(saved)
    own, entries = entries_of(given), entries_of(saved)
    if not own or any(key not in entries and contains_tensors(each) for key, each in own.items()):
        raise Misfit([f"{name!r} contains tensors that do not fit the saved ones in number, shape or dtype"])
    filled = {key: merged(name, own.get(key), each, dry_run=dry_run) for key, each in entries.items()}
    if isinstance(saved, tuple):
        return vars(tuple)["__new__"](cast("Any", saved).__class__, filled.values())  # also for a named tuple
    for key, each in () if dry_run else filled.items():
        saved[key] = each
    return saved


def update_in_place(given: Any, saved: Any) -> bool:
    """Make `given` equal to `saved`, if both are arrays, containers or generators of one kind. Returns whether."""
    kind = cast("type[object]", type(given))
    if kind is not type(saved) or given is saved:
        return False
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
