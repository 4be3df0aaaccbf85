"""Reads a few elements of each of many tensors, spread over their rows and columns.

The samples are views, which one `cat` for each device and type collects, so the host waits for a GPU once. The views
are not cached, because they would keep memory alive that the trainer offloads. On the CPU a view costs more than its
elements, so contiguous tensors are read by address, all in one operation.
"""

import ctypes
from collections.abc import Sequence
from functools import lru_cache
from math import gcd
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .snapshot import read_bytes

SAMPLED_ELEMENTS = 32
"""The least size of a tensor's sample. Each element costs a cache miss."""
_ADDRESSES = 1 << 57
_Memory = ctypes.c_char * _ADDRESSES


def sample(tensors: Sequence[Tensor]) -> bytes:
    """Return the samples of plain dense tensors, which must have their storage."""
    spans: list[int] = []
    others: list[Tensor] = []
    for each in tensors:
        if each.is_cpu and each.is_contiguous():
            spans += each.data_ptr(), each.nbytes, each.itemsize
        else:
            others.append(each)
    pieces = _read_views(others) if others else []
    return b"".join([*pieces, *(_read(*places) for places in _host_places(tuple(spans)))])


def _read_views(tensors: Sequence[Tensor]) -> list[bytes]:
    views: dict[object, list[Tensor]] = {}
    with torch.no_grad():
        for each in tensors:
            view = each.as_strided(*_layout(each.shape, each.stride()))
            views.setdefault((each.device, each.dtype), []).append(view)
        return read_bytes([torch.cat(group) for group in views.values()])


@lru_cache(maxsize=4)
def _host_places(spans: tuple[int, ...]) -> list[tuple[int, Any]]:
    """Return pairs of a word size and the indices of the words to read. A word is an element, if all are aligned.

    spans: the address, the size in bytes and the element size of each tensor in turn.
    """
    by_size: dict[int, list[Any]] = {}
    for address, length, size in zip(spans[::3], spans[1::3], spans[2::3], strict=True):
        if length:
            by_size.setdefault(size, []).append(np.arange(address, address + length, _spacing(length // size) * size))
    places: list[tuple[int, Any]] = []
    for size, pieces in by_size.items():
        addresses: Any = np.concatenate(pieces)
        word = 1 if (addresses % size).any() else size
        places.append((word, (addresses[:, None] // word + np.arange(size // word) - 1).ravel()))
    return places


def _read(word: int, indices: Any) -> bytes:
    """Index an array over the address space, from its second word. It gets no name, because printing it would crash."""
    array: Any = np.ndarray
    return array((_ADDRESSES // word,), f"V{word}", _Memory.from_address(word)).take(indices).tobytes()


@lru_cache(maxsize=4096)
def _layout(shape: torch.Size, strides: tuple[int, ...]) -> tuple[tuple[int], tuple[int]]:
    """Return the size and the stride of a tensor's sample. If its memory has gaps, that is of its longest even run."""
    runs = [(min(shape.numel(), 1), 1)]
    for stride, length in sorted(zip(strides, shape, strict=True)) if shape.numel() else ():
        count, unit = runs[-1]
        if stride and length > 1:
            runs.append((count * length, unit) if stride == count * unit else (length, stride))
    count, unit = max(runs)
    return (-(-count // _spacing(count)),), (_spacing(count) * unit,)


def _spacing(count: int) -> int:
    spacing = max(count // SAMPLED_ELEMENTS, 1)
    while gcd(spacing, count) > 1:  # or all elements might be in one column
        spacing -= 1
    return spacing
