"""Reads and writes the attributes of an object and the entries of a container."""

from collections import OrderedDict, deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..kinds import attributes_of, entries_of
from .nodes import MISSING, class_of, has_slots, is_a, items_of, own_dict

# ---- changing objects in place ------------------------------------------------------------------------------------


def slots_of(owner: Any) -> Mapping[Any, Any]:
    """Return the entries of a dict or sequence, or else the attributes of an object."""
    if is_a(owner, dict):
        return items_of(owner)
    if is_a(owner, list | deque | tuple | set | Tensor | np.ndarray):
        return entries_of(owner)
    return attributes_of(owner)


def put(owner: Any, key: Any, value: Any) -> None:
    """Set an entry or attribute, or remove it if `value` is MISSING."""
    if is_a(owner, list | deque):
        owner[key] = value
        return
    if is_a(owner, torch.jit.ScriptModule) and key == "training":
        owner.training = value
        return
    if not is_a(owner, dict) and has_slots(class_of(owner)) and hasattr(class_of(owner), key):
        if value is not MISSING:
            object.__setattr__(owner, key, value)
        elif hasattr(owner, key):
            object.__delattr__(owner, key)
        return
    if not is_a(owner, dict):
        owner = own_dict(owner)
    base: Any = dict
    if is_a(owner, OrderedDict):
        base = OrderedDict
    if value is not MISSING:
        base.__setitem__(owner, key, value)
    elif base.__contains__(owner, key):
        base.__delitem__(owner, key)


def refill(owner: Any, contents: Any) -> None:
    """Replace all items of a list, deque or set, or all entries or attributes of anything else."""
    if is_a(owner, set):
        owner.clear()
        owner.update(contents)
    elif is_a(owner, list | deque):
        owner.clear()
        owner.extend(contents)
    else:
        for key in slots_of(owner):
            put(owner, key, MISSING)
        for key, value in contents.items():
            put(owner, key, value)
