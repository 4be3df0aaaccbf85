"""Compares unpickled snapshots, and derives the state that a dead rank would have had after its update.

A dead rank has left its snapshot from *before* the update with a replica. That replica knows its own state before and
after the update. This is a three-way merge, entry by entry:

- An entry that the update did not change, such as a random number generator, is the dead rank's own.
- An entry that was equal on both ranks before the update, such as a scheduler, is the replica's from afterwards.
- Any other entry cannot be known, and the rescue is refused.

The second rule is wrong for a sum of local losses that was zero on both ranks. So it needs evidence for the trainer's
own values: the step before must have changed the entry in the same way on both ranks (`require_evidence`).
"""

import pickle
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from typing import Any, cast

import numpy as np
from torch import Tensor

from ...checkpoint_io.restore.allocate import address_of
from .snapshot import Live, Saved, is_copied, read_bytes

_FIX = "change it before the block"


class CannotMerge(Exception):
    """An entry changes in the update, and may have a different result on two replicas."""


def merged(theirs: Any, before: Any, after: Any, name: str = "") -> Any:
    """Return the dead rank's entry after the update. Raises CannotMerge.

    theirs: the dead rank's entry before the update.
    before, after: the replica's entry.
    """
    if not first_difference(theirs, before):
        return after
    if not first_difference(before, after):
        return theirs
    if type(theirs) is type(before) is type(after):
        if isinstance(after, Saved | Live):
            return after._replace(value=merged(theirs.value, before.value, after.value, name))
        dead, old, new = _entries(theirs), _entries(before), _entries(after)
        if dead and dead.keys() == old.keys() <= new.keys() and type(after) is not tuple:
            result = copy(after)
            for key in dead:
                result[key] = merged(dead[key], old[key], new[key], _inside(name, key))
            return result
    what = f"{name or 'the state'!r} differs between the ranks and also changes inside round.update"
    raise CannotMerge(f"{what}: {_FIX}")


def require_evidence(
    before: Any, after: Any, earlier: Sequence[Any], alike: Collection[str], step: int, name: str = ""
) -> None:
    """Raise CannotMerge if the update has changed an entry that is not known to change alike on both replicas.

    before, after: the replica's entry, from `small_tree`.
    earlier: the entries of both ranks before the previous update; empty if there was none.
    alike: the names of entries that are assumed to change alike, unless the ranks differed in them earlier.
    step: the step of the update. An integer that counts the steps is also assumed to change alike.
    """
    if isinstance(after, Live) or not first_difference(before, after):
        return
    old, new = _entries(_unwrapped(before)), _entries(_unwrapped(after))
    inside = [_entries(_unwrapped(each)) for each in earlier]
    grows_in_each_step = bool(inside) and inside[0].keys() != old.keys() != new.keys()
    if new and old.keys() <= new.keys() and not grows_in_each_step:
        for key, each in new.items():
            previous = [entries.get(key) for entries in inside]
            require_evidence(old.get(key), each, previous, alike, step, _inside(name, key))
        return
    if earlier and first_difference(*earlier):
        raise CannotMerge(f"{name!r} differs between the ranks in some steps, and changes inside round.update: {_FIX}")
    is_assumed = _counts_steps(before, after, step) or any(f"{name}.".startswith(f"{each}.") for each in alike)
    if not is_assumed and not (earlier and first_difference(earlier[0], before)):
        raise CannotMerge(f"{name!r} has changed inside round.update, and may have changed differently on other ranks")


def _unwrapped(value: Any) -> Any:
    return value.value if isinstance(value, Saved) else value


def _counts_steps(before: Any, after: Any, step: int) -> bool:
    """Whether an integer has grown by one in this step and in all earlier ones, with steps counted from 0 or 1."""
    return type(before) is type(after) is int and after == before + 1 and before > 0 and step in (before, after)


def first_difference(one: Any, other: Any, name: str = "", *, large: bool = True) -> str:
    """Return the name of an entry that differs, or an empty string.

    large: also compare the tensors that are kept by reference. They are equal if they have the same memory.
    """
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return "" if _is_same_tensor(one, other, large) else name or "the state"
    if type(one) is not type(other):
        return name or "the state"
    if isinstance(one, Saved | Live):
        return first_difference(one.value, other.value, name, large=large)
    ours, theirs = _entries(one), _entries(other)
    if not ours or ours.keys() != theirs.keys():
        return "" if not ours and not theirs and _is_same_value(one, other) else name or "the state"
    found = (first_difference(each, theirs[key], _inside(name, key), large=large) for key, each in ours.items())
    return next(filter(None, found), "")


def _entries(value: Any) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(cast("Mapping[Any, Any]", value))
    return dict(enumerate(cast("list[Any]", value))) if type(value) in (list, tuple) else {}


def _inside(name: str, key: object) -> str:
    return f"{name}.{key}" if name else str(key)


def _is_same_tensor(one: Tensor, other: Tensor, large: bool) -> bool:
    if (one.shape, one.dtype, is_copied(one)) != (other.shape, other.dtype, is_copied(other)):
        return False
    if is_copied(one):
        return len(set(read_bytes([one, other]))) == 1
    return not large or one is other or address_of(one) == address_of(other)


def _is_same_value(one: Any, other: Any) -> bool:
    """Compare bit for bit, so that NaN equals NaN and 0.0 differs from -0.0."""
    if type(one) in (int, str, bytes, set, frozenset):
        return one == other
    if isinstance(one, np.ndarray) and not cast("Any", one).dtype.hasobject:
        one, other = ((each.dtype.str, each.shape, each.tobytes()) for each in cast("list[Any]", [one, other]))
        return one == other
    return pickle.dumps(one) == pickle.dumps(other)
