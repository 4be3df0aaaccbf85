"""Hashes samples of a batch, without ever reading a GPU. A batch may have any class, so each function may raise.

Records store these hashes, and a later release compares them. So the result for a given batch must never change.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from itertools import islice
from math import prod
from typing import Any, cast

import numpy as np
import torch
from xxhash import xxh3_64_intdigest

from .records import ITEMS, Batch, TakenBatch

ELEMENTS = 256
DEPTH = 4


def hash_batch(batch: object) -> Batch | None:
    """Hash samples of a batch. Return None if it has no known values, or its largest tensor cannot be read."""
    values = list(islice(_values_in(batch, DEPTH, _all_parts), ITEMS))
    if not values:
        return None
    sizes = list(map(_size, values))
    samples = list(map(_sample, values))
    # All values of that size count, because the first may be an attention mask that every batch has.
    largest = b"".join(sample for sample, size in zip(samples, sizes, strict=True) if size == max(sizes))
    if not largest:
        return None
    if not any(sizes):
        largest = b""
    return Batch(xxh3_64_intdigest(largest), _hash_whole(values, samples))


def hash_taken(batch: object) -> TakenBatch | None:
    """Hash samples of a batch of an external loader. Return None if it has no known values.

    The largest tensor is not enough here, because it is often an attention mask that every batch has. So each tensor
    with several numbers per sample counts as data too. One number per sample may be a worker's ID or a time.
    """
    found = islice(_values_in(batch, DEPTH, _public_parts), ELEMENTS)
    values = sorted(found, key=_size, reverse=True)[:ITEMS]
    if not values:
        return None
    samples = list(map(_sample, values))
    data = [sample for sample, value in zip(samples, values, strict=True) if _is_data(value, _size(values[0]))]
    whole = _hash_whole(values, samples)
    if not data:
        return TakenBatch(None, whole, is_readable=all(samples))
    return TakenBatch(xxh3_64_intdigest(b",".join(data)), whole, is_readable=all(data))


def _is_data(value: Any, largest_size: int) -> bool:
    if _size(value) <= 1:
        return False
    return _size(value) == largest_size or (prod(value.shape[1:]) > 1 and not _is_double(value))


def _size(value: object) -> int:
    """Return the number of elements of a tensor or an array, and otherwise 0."""
    return prod(getattr(value, "shape", [0]))


def _hash_whole(values: list[Any], samples: list[bytes]) -> int:
    # A timestamp needs double precision, which training data rarely has.
    kept = [sample for sample, value in zip(samples, values, strict=True) if not _is_double(value)]
    return xxh3_64_intdigest(b",".join(kept))


def _is_double(value: object) -> bool:
    return isinstance(value, float) or str(getattr(value, "dtype", "")).endswith("float64")


def _values_in(batch: Any, depth: int, parts_of: Callable[[Any], Iterable[Any]]) -> Iterator[Any]:
    if issubclass(cast("type[object]", type(batch)), torch.Tensor | np.ndarray | int | float | str | bytes):
        if not getattr(batch, "is_nested", False):
            yield batch
    elif depth:
        for part in parts_of(batch):
            yield from _values_in(part, depth - 1, parts_of)


def _all_parts(batch: Any) -> Iterable[Any]:
    kind = cast("type[object]", type(batch))
    if issubclass(kind, list | tuple):
        return batch[:ITEMS]
    if issubclass(kind, Mapping):
        return (batch[key] for key in _keys_of(batch))
    if is_dataclass(kind):
        return getattr(batch, "__dict__", {}).values()
    return ()


def _public_parts(batch: Any) -> Iterable[Any]:
    """Like `_all_parts`, with the slots of a dataclass, and without Energon's bookkeeping such as `__restore_key__`."""
    kind = cast("type[object]", type(batch))
    if issubclass(kind, Mapping):
        return (batch[key] for key in _keys_of(batch) if not str(key).startswith("__"))
    if is_dataclass(kind):
        return (getattr(batch, field.name, None) for field in fields(batch) if not field.name.startswith("__"))
    return _all_parts(batch)


def _keys_of(batch: Any) -> list[Any]:
    """Sorted, because the order of keys that come from a set differs between processes."""
    return sorted(islice(batch, ELEMENTS), key=str)


def _sample(value: Any) -> bytes:
    """Return some of a value's contents, or nothing if they cannot be read."""
    if isinstance(value, str | bytes):
        return ascii(value[:ELEMENTS]).encode()
    if isinstance(value, int | float):
        return str(value).encode()
    array: Any = value
    if isinstance(value, torch.Tensor):
        if not value.is_cpu or value.layout != torch.strided or value.is_quantized or value.is_complex():
            return b""
        array = value.detach().view(getattr(torch, f"int{8 * value.element_size()}")).numpy()  # NumPy lacks bfloat16
    if array.dtype.hasobject:
        return b""
    return str(array.shape).encode() + array.flat[:: array.size // ELEMENTS | 1].tobytes()
