"""Finds the name that a tensor or an array has in the trainer's state, for messages. This reads no tensor's data."""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, cast

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from ....checkpoint_io.state.subclasses import address_of
from .own_entries import as_written
from .snapshot import Live, Saved, Snapshot

MOST_VALUES = 200_000
"""The search ends after this many values, because a state may hold huge or cyclic containers."""


def name_of(value: Any, snapshot: Snapshot) -> str:
    """Return a phrase such as `'model.head.weight'`. A value that is not found is described by its shape."""
    members: dict[str, Any] = {}
    for path, member in islice(_members_of(snapshot), MOST_VALUES):
        members[path] = member
        if member is value or _is_view_of(member, value):
            return as_written(path, members)
        if isinstance(member, Tensor) and member.is_leaf and member.grad is value:
            return f"the gradient of {as_written(path, members)}"
    if isinstance(value, Tensor):
        return f"a tensor of shape {list(value.shape)}"
    return f"a NumPy array of shape {list(value.shape)}"


def _is_view_of(member: object, value: object) -> bool:
    """The record of changes outside the state dicts presents an array as a tensor."""
    return isinstance(value, np.ndarray) and isinstance(member, Tensor) and address_of(member) == value.ctypes.data


def _members_of(snapshot: Snapshot) -> Iterator[tuple[str, Any]]:
    """Yield the values of a snapshot with their paths, the least nested ones first."""
    pending = deque(snapshot.entries.items())
    while pending:
        path, value = pending.popleft()
        yield path, value
        room = max(MOST_VALUES - len(pending), 0)
        pending += [(f"{path}.{key}", member) for key, member in islice(_inside(value, snapshot), room)]


def _inside(value: Any, snapshot: Snapshot) -> Iterable[tuple[object, Any]]:
    if isinstance(value, Saved):
        return _inside(value.value, snapshot)
    if isinstance(value, Live):
        owner = snapshot.objects[value.number]
        if isinstance(owner, Optimizer):
            return [("state", list(owner.state.values()))]
        return [*owner.module.named_parameters(), *owner.module.named_buffers()]
    if isinstance(value, dict):
        return cast("dict[object, Any]", value).items()
    if isinstance(value, list | tuple | deque):
        return enumerate(cast("Iterable[Any]", value))
    return ()
