"""Remembers the value of a variable, to notice a change and to put the value back, and keeps nothing large alive.

Plain values are kept. Any other object is referenced weakly, or by its address if it supports no weak reference. Of a
tensor, an array or a large container only a digest is kept, so a change may be noticed but not undone. This module
imports neither torch nor NumPy.
"""

import ctypes
import enum
import math
import sys
import weakref
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import date, timedelta
from itertools import islice
from numbers import Number
from pathlib import PurePath
from typing import Any

MAX_ITEMS = 1000
"""A container with more items is data, and is only sampled."""
MAX_TEXT = 1 << 20
"""The same for the length of a string."""
MAX_ELEMENTS = 1 << 14
"""A tensor or an array with more elements is only sampled."""
SAMPLES = 61
"""A prime, so that the samples of a matrix fall into different columns."""

_SCALARS = frozenset({type(None), bool, int, float})
_CONTAINERS = (list, tuple, deque, dict, set, frozenset)


class Missing(enum.Enum):
    """Stands in for a value."""

    ABSENT = enum.auto()
    """The variable does not exist."""
    LOST = enum.auto()
    """The value has been freed or changed, so it cannot be put back."""


def class_of(value: object) -> Any:
    """Like `type`, for the type checker."""
    return type(value)


def is_a(value: object, kinds: Any) -> bool:
    """Like `isinstance`, but runs no code of `value`, which may be a lazy proxy."""
    return issubclass(type(value), kinds)


def is_plain(value: Any) -> bool:
    """Whether `value` is small and immutable."""
    if type(value) in _SCALARS:
        return True
    pending = [value]
    for item in pending:  # the list grows meanwhile
        if not is_a(item, (tuple, frozenset)):
            if not _is_scalar(item):
                return False
        elif len(pending) + _length(item) > MAX_ITEMS + 1:
            return False
        elif not _SCALARS.issuperset(map(type, _base_of(item).__iter__(item))):
            pending.extend(_base_of(item).__iter__(item))
    return True


def _is_scalar(value: Any) -> bool:
    if type(value) in _SCALARS:
        return True
    if is_a(value, (str, bytes)):
        return len(value) <= MAX_TEXT
    if is_a(value, (enum.Enum, PurePath, range, Number, date, timedelta)):
        return True
    return is_a(value, (_library_class("torch", "device"), _library_class("torch", "dtype")))


def is_data(value: Any) -> bool:
    """Whether `value` is a tensor, an array, or a large container or string."""
    if is_a(value, _CONTAINERS):
        return _length(value) > MAX_ITEMS
    if is_a(value, (str, bytes)):
        return len(value) > MAX_TEXT
    return is_a(value, (_library_class("torch", "Tensor"), _library_class("numpy", "ndarray")))


def is_blank(value: Any) -> bool:
    """Whether `value` is a placeholder, as which a cache, a counter or a record begins."""
    if value is None or value is Missing.ABSENT:
        return True
    if type(value) in (int, float):
        return value in (0, -1)
    if isinstance(value, Digest):
        return value.is_zero
    return is_a(value, (*_CONTAINERS, str)) and _length(value) == 0


class Kept:
    """A plain value, or an object that is small and refers to nothing large."""

    __slots__ = ("_value",)

    def __init__(self, value: Any) -> None:
        self._value = value

    def matches(self, value: Any) -> bool:
        if value is self._value:
            return True
        is_comparable = type(value) is type(self._value) and is_plain(value) and is_plain(self._value)
        return is_comparable and bool(value == self._value)

    def recall(self) -> Any:
        return self._value


class Items:
    """The contents of a list, a deque or a set. They are matched against, and recalled as, a list."""

    __slots__ = ("items",)

    def __init__(self, items: Sequence["Remembered"]) -> None:
        self.items = items

    def matches(self, value: Any) -> bool:
        if not is_a(value, list) or len(value) != len(self.items):
            return False
        return all(item.matches(present) for item, present in zip(self.items, value, strict=True))

    def recall(self) -> Any:
        values = [item.recall() for item in self.items]
        if any(value is Missing.LOST for value in values):
            return Missing.LOST
        return values


class Reference:
    """An object that may be large. Without a weak reference, a later one of its class at its address passes for it."""

    __slots__ = ("_address", "_reference")

    def __init__(self, value: object) -> None:
        self._address = (id(value), id(type(value)))
        self._reference: weakref.ref[Any] | None = None
        if is_data(value):
            return  # torch refuses to swap a tensor that has a weak reference, and NumPy to resize an array
        with suppress(TypeError):
            self._reference = weakref.ref(value)

    def matches(self, value: object) -> bool:
        if self._reference is None:
            return self._address == (id(value), id(type(value)))
        return self.recall() is value

    def recall(self) -> Any:
        if self._reference is None:
            return Missing.LOST
        value = self._reference()
        if value is None:
            return Missing.LOST
        return value


class Digest:
    """The contents of data. They can be put back only if they are known to be all zeros."""

    __slots__ = ("is_zero", "key")

    def __init__(self, data: Any) -> None:
        self.is_zero = False
        self.key: object = None
        if is_a(data, (*_CONTAINERS, str, bytes)):
            items = [_plain_or_address(item) for item in _sample_items(data)]
            self.key = (_length(data), hash(repr(items)))  # as text, so that NaN equals itself
            return
        with suppress(Exception):  # a sparse, quantized or lazy tensor, or one of those that are not read
            elements = _elements_of(data)
            self.key = (tuple(data.shape), hash(elements))
            self.is_zero = math.prod(data.shape) <= MAX_ELEMENTS and not elements.strip(b"\0")

    def matches(self, value: Any) -> bool:
        return isinstance(value, Digest) and value.key == self.key

    def recall(self) -> Any:
        if self.is_zero:
            return self
        return Missing.LOST


Remembered = Kept | Items | Reference | Digest
"""A value that a variable has had. `matches` recognizes it, and `recall` returns it or `Missing.LOST`."""


def is_lost(remembered: Remembered) -> bool:
    return remembered.recall() is Missing.LOST


def is_kept(remembered: Remembered) -> bool:
    """Whether `remembered` holds its value, which therefore cannot be lost."""
    if isinstance(remembered, Items):
        return all(map(is_kept, remembered.items))
    return isinstance(remembered, Kept)


def _elements_of(data: Any) -> bytes:
    """Return the elements of a tensor or an array, or a sample of them. Raises ValueError if they must not be read."""
    count = math.prod(data.shape)
    stride = 1
    if count > MAX_ELEMENTS:
        stride = count // SAMPLES
    if is_a(data, _library_class("numpy", "ndarray")):
        if not data.flags.writeable:
            raise ValueError("it may be a large file")
        return data.flat[::stride].tobytes()
    torch: Any = sys.modules["torch"]
    if type(data) is not torch.Tensor or not data.is_cpu or data.requires_grad:
        raise ValueError("a GPU may have failed, and weights are left to the checkpoints")
    sample = data.take(torch.arange(0, count, stride, device="cpu"))
    return ctypes.string_at(sample.data_ptr(), sample.nbytes)


def _sample_items(data: Any) -> list[Any]:
    kind = _base_of(data)
    if is_a(data, dict):
        return list(islice(kind.values(data), SAMPLES))
    if is_a(data, (set, frozenset, deque)):
        return list(islice(kind.__iter__(data), SAMPLES))
    return list(kind.__getitem__(data, slice(None, None, _length(data) // SAMPLES)))


def _plain_or_address(item: Any) -> Any:
    if is_plain(item):
        return item
    return id(item)


def _base_of(container: Any) -> Any:
    """Return the built-in class of a container or a string. Its methods run no code of a subclass."""
    return next(kind for kind in (*_CONTAINERS, str, bytes) if is_a(container, kind))


def _length(container: Any) -> int:
    return _base_of(container).__len__(container)


def _library_class(module: str, name: str) -> Any:
    """Return a class of a library, or an empty tuple of classes if the library is not imported."""
    return getattr(sys.modules.get(module), name, ())
