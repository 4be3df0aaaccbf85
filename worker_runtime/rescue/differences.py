"""Compares the small state of two snapshots, entry by entry."""

import pickle
from collections.abc import Iterator, Mapping
from typing import Any, cast

import numpy as np
from torch import Tensor

from .snapshot import Live, Saved, read_bytes, small_tree


def differences(one: bytes, other: bytes) -> list[tuple[str, Any, Any]]:
    """Return the name and both values of each entry that differs, given the `data` of two snapshots.

    Top-level entries that only one has, or that one has as an object and the other as its state dict, are ignored.
    """
    if one == other:
        return []
    ours, theirs = small_tree(one), small_tree(other)
    both = (key for key in ours if key in theirs and _is_object(ours[key]) == _is_object(theirs[key]))
    return [found for key in both for found in _differences(ours[key], theirs[key], str(key))]


def _is_object(value: object) -> bool:
    return isinstance(value, Saved | Live)


def _differences(one: Any, other: Any, name: str) -> Iterator[tuple[str, Any, Any]]:
    ours, theirs = _entries(one), _entries(other)
    if _is_object(one) and _is_object(other):
        yield from _differences(one.value, other.value, name)
    elif ours and ours.keys() == theirs.keys():
        for key, each in ours.items():
            yield from _differences(each, theirs[key], f"{name}.{key}")
    elif ours or theirs or type(one) is not type(other) or not _is_same_value(one, other):
        yield name, one, other


def _entries(value: Any) -> dict[Any, Any]:
    if isinstance(value, Mapping):
        return dict(cast("Mapping[Any, Any]", value))
    return dict(enumerate(cast("list[Any]", value))) if type(value) in (list, tuple) else {}


def _is_same_value(one: Any, other: Any) -> bool:
    """Compare bit for bit, so that NaN equals NaN and 0.0 differs from -0.0."""
    if isinstance(one, Tensor):
        return (one.shape, one.dtype) == (other.shape, other.dtype) and len(set(read_bytes([one, other]))) == 1
    if type(one) in (int, str, bytes, set, frozenset):
        return one == other
    if isinstance(one, np.ndarray) and not cast("Any", one).dtype.hasobject:
        one, other = ((each.dtype.str, each.shape, each.tobytes()) for each in cast("list[Any]", [one, other]))
        return one == other
    return pickle.dumps(one) == pickle.dumps(other)
