"""Cheap hashes of batches and indices, which show whether a loader yields the same data again.

A hash covers a sample of each tensor and container, so its cost does not grow with the batch. Tensors on a GPU count
only with their shape, because reading them would wait for the device. Checkpoints store these hashes: a change needs a
new format of the loader's position.
"""

from collections.abc import Mapping
from dataclasses import is_dataclass
from itertools import islice
from typing import Any, cast

import numpy as np
import torch
import xxhash

_ELEMENTS = 256
_ENTRIES = 32
_DEPTH = 4


def fingerprint(value: Any, seed: int = 0) -> int:
    """Return a 64-bit hash of `value`. With the previous result as `seed`, it covers a whole sequence."""
    return xxhash.xxh3_64_intdigest(_sample(value, _DEPTH), seed)


def _sample(value: Any, depth: int) -> bytes:
    if depth and value.__class__ is list and set(map(type, some := value[:: len(value) // _ENTRIES | 1])) == {int}:
        return repr(some)[1:-1].replace(" ", "").encode()  # as below, but fast for the indices of a long epoch
    kind = cast("type[object]", type(value))
    if issubclass(kind, int | float | str | bytes):
        return f"{value[:_ELEMENTS]!a}".encode() if isinstance(value, str | bytes) else str(value).encode()
    if issubclass(kind, torch.Tensor):
        return _sample_of_tensor(value)
    if issubclass(kind, np.ndarray | np.generic):
        return b"" if value.dtype.hasobject else value.flat[:: value.size // _ELEMENTS | 1].tobytes()
    if depth and issubclass(kind, list | tuple | range):
        return b",".join(_sample(each, depth - 1) for each in value[:: len(value) // _ENTRIES | 1])
    if depth and (issubclass(kind, Mapping) or is_dataclass(kind)):
        entries: Any = value if issubclass(kind, Mapping) else getattr(value, "__dict__", {})
        # Sorted, because the order of keys that come from a set differs between processes.
        return b";".join(sorted(_sample(each, depth - 1) for each in islice(entries.values(), _ELEMENTS)))
    return b""


def _sample_of_tensor(tensor: torch.Tensor) -> bytes:
    if tensor.is_nested:
        return b""
    shape = str(tuple(tensor.shape)).encode()
    if type(tensor) is not torch.Tensor or not tensor.is_cpu or tensor.layout != torch.strided or tensor.is_quantized:
        return shape
    some = tensor.detach().reshape(-1)[:: tensor.numel() // _ELEMENTS | 1]
    return shape + some.new_empty(len(some)).copy_(some).view(torch.uint8).numpy().tobytes()
