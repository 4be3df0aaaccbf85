"""Hashes samples of a batch, without ever reading a GPU. A batch may have any class, so each function may raise.

The largest tensor is not enough, because it is often an attention mask that every batch has. But a batch may also hold
a worker's ID or a time, which differ after a right resume. So only some values count as its samples.

Records and Megatron's checkpoints store these hashes, and a later release compares them. So the result for a given
batch must never change.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from itertools import islice
from math import prod
from typing import Any, cast

import numpy as np
import torch
from xxhash import xxh3_64_digest, xxh3_64_intdigest

from .records import ITEMS, Batch

ELEMENTS = 256
DEPTH = 4
TOKEN_BYTES = 2**20
"""Integers up to this size are hashed whole, because evenly spaced elements may all be padding."""
EARLIEST_TIME = 2**30
"""An integer of at least this size may be a Unix time."""


def hash_batch(batch: object) -> Batch | None:
    """Hash samples of a batch. Return None if it has no known values, or none of its samples can be read."""
    values = sorted(islice(_values_in(batch, DEPTH), ELEMENTS), key=_size, reverse=True)
    if not values:
        return None
    largest_size = _size(values[0])
    data: list[bytes] = []
    whole: list[bytes] = []
    further: list[bytes] = []
    is_readable = True
    for place, value in enumerate(values):
        is_data = _is_data(value, largest_size)
        array = _array_of(value)
        if place < ITEMS:
            sample = _sample(value, array)
            if not _is_double(value):
                whole.append(sample)
            if is_data:
                data.append(sample)
            if not sample and (is_data or not data):
                is_readable = False
        if array is None or not (is_data or _is_sequence(value, array)):
            continue
        if array.nbytes <= TOKEN_BYTES and "int" in str(value.dtype):
            further.append(xxh3_64_digest(np.ascontiguousarray(array).data))
        elif not is_data or place >= ITEMS:
            further.append(_sample(value, array))
    if not is_readable and not any(data) and not any(further):
        return None
    return Batch(_hash(data) if data else None, _hash(whole), is_readable, _hash(further))


def _hash(samples: list[bytes]) -> int:
    return xxh3_64_intdigest(b",".join(samples))


def _is_data(value: Any, largest_size: int) -> bool:
    """Whether `value` is one of the largest tensors, or has several numbers per sample."""
    size = _size(value)
    if size <= 1:
        return False
    return size == largest_size or (size > value.shape[0] and not _is_double(value))


def _is_sequence(value: Any, array: Any) -> bool:
    """Whether a vector holds tokens or labels. A worker's ID is the same for all samples, and a time is large."""
    if _is_double(value):
        return False
    numbers = set(_elements(array).tolist())
    return len(numbers) > 1 and (array.dtype != np.int64 or max(numbers) < EARLIEST_TIME)


def _size(value: object) -> int:
    """Return the number of elements of a tensor or an array, and otherwise 0."""
    return prod(getattr(value, "shape", [0]))


def _is_double(value: object) -> bool:
    """A time needs double precision, which training data rarely has."""
    return isinstance(value, float) or str(getattr(value, "dtype", "")).endswith("float64")


def _values_in(batch: Any, depth: int) -> Iterator[Any]:
    if issubclass(cast("type[object]", type(batch)), torch.Tensor | np.ndarray | int | float | str | bytes):
        if not getattr(batch, "is_nested", False):
            yield batch
    elif depth:
        for part in _parts_of(batch):
            yield from _values_in(part, depth - 1)


def _parts_of(batch: Any) -> Iterable[Any]:
    """Leaves out Energon's bookkeeping, such as `__restore_key__`."""
    kind = cast("type[object]", type(batch))
    if issubclass(kind, list | tuple):
        return batch[:ITEMS]
    if issubclass(kind, Mapping):
        return (batch[key] for key in _keys_of(batch) if not str(key).startswith("__"))
    if is_dataclass(kind):
        return (getattr(batch, field.name, None) for field in fields(batch) if not field.name.startswith("__"))
    return ()


def _keys_of(batch: Any) -> list[Any]:
    """Sorted, because the order of keys that come from a set differs between processes."""
    return sorted(islice(batch, ELEMENTS), key=str)


def _sample(value: Any, array: Any) -> bytes:
    """Return some of a value's contents, or nothing if they cannot be read."""
    if isinstance(value, str | bytes):
        return ascii(value[:ELEMENTS]).encode()
    if isinstance(value, int | float):
        return str(value).encode()
    if array is None:
        return b""
    return str(array.shape).encode() + _elements(array).tobytes()


def _elements(array: Any) -> Any:
    return array.flat[:: array.size // ELEMENTS | 1]


def _array_of(value: Any) -> Any:
    """Return a view of a tensor's or an array's elements. None for other values, and for those that cannot be read."""
    if isinstance(value, torch.Tensor):
        if not value.is_cpu or value.layout != torch.strided or value.is_quantized or value.is_complex():
            return None
        return value.detach().view(getattr(torch, f"int{8 * value.element_size()}")).numpy()  # NumPy lacks bfloat16
    if isinstance(value, int | float | str | bytes) or value.dtype.hasobject:
        return None
    return value
