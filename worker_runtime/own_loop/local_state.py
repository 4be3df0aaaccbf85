"""Reads an object's state on one rank at any time, without other ranks or a preparation.

An object's `state_dict` is called only if it merely collects attributes. Otherwise the attributes stand for the state,
so that no object goes unchecked.
"""

import sys
from collections import deque
from types import CodeType
from typing import Any, cast

import numpy as np
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from ...checkpoint_io.state.kinds import SCALARS, OptionalState, attributes_of, entries_of, is_ordinary, is_stateful
from ..cpython.bytecode import names_only_read

_READERS = frozenset({"__dict__", "vars", "dict", "OrderedDict", "list", "items", "copy", "detach", "clone", "cpu"})
_DEPTH = 3
"""How many levels of objects that hold other objects are examined."""
_MOST_ENTRIES = 10_000
"""Of a larger container in an attribute, such as a dataset, only the length is read."""


def is_loader(value: object) -> bool:
    """Return whether `value` is one of torch's or perdure's data loaders."""
    module = sys.modules.get("perdure.worker_runtime.training.data.loader")  # an import would be a cycle
    resumable: type = getattr(module, "ResumableLoader", DataLoader)
    return isinstance(value, (DataLoader, resumable))


def readable_state(value: object, depth: int = 2 * _DEPTH) -> object:
    """Return `value` if it is data or has a local state dict, and otherwise the data among its contents."""
    if type(value) in SCALARS or isinstance(value, Tensor | np.ndarray | np.generic):
        return cast("object", value)
    if not depth or is_loader(value):
        return None
    if is_stateful(value):
        if has_local_state_dict(value):
            return value
        if isinstance(value, OptionalState):  # perdure's own bookkeeping
            return None
        contents = attributes_of(value)
    elif isinstance(value, dict | list | tuple | deque):
        if len(cast("Any", value)) > _MOST_ENTRIES:
            return len(cast("Any", value))
        contents = entries_of(value)
    else:
        return None
    return {key: readable_state(inner, depth - 1) for key, inner in contents.items() if type(key) in SCALARS}


def has_local_state_dict(stateful: Any, depth: int = _DEPTH) -> bool:
    """True for torch's ordinary objects, and for a method that only collects attributes, as that of an average does."""
    kind: Any = stateful.__class__
    is_ours = kind.__module__.startswith("perdure.") and kind.__name__ == "RandomState"
    if is_ours or isinstance(stateful, LRScheduler) or is_ordinary(stateful):
        return True
    code: CodeType | None = getattr(stateful.state_dict, "__code__", None)
    if code is None or code.co_freevars or not depth:
        return False
    attributes: dict[str, Any] = getattr(stateful, "__dict__", {})
    names = names_only_read(code)
    if names is None or names - _READERS - {"state_dict", *attributes}:
        return False
    read = [value for name, value in attributes.items() if name in names or names & {"__dict__", "vars"}]
    return all(
        has_local_state_dict(each, depth - 1) if is_stateful(each) else _is_data(each, is_scalar="state_dict" in names)
        for each in read
    )


def _is_data(value: object, *, is_scalar: bool) -> bool:
    """is_scalar: the method calls `state_dict`, so a container could hold further objects."""
    return isinstance(value, int | float | str | None) if is_scalar else not callable(value)
