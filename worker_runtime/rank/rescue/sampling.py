"""Reads a few elements of each of many tensors, spread over their rows and columns.

The samples are views, which one `cat` for each device and type collects, so the host waits for a GPU once. The views
are not cached, because they would keep memory alive that the trainer offloads. On the CPU a view costs more than its
elements, so contiguous tensors are read by address, all in one operation.

A step samples the same tensors as the step before. So a `Sampler` decides how to read them only when one has moved.
"""

import ctypes
from collections.abc import Sequence
from functools import lru_cache
from math import gcd
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .snapshot import read_bytes

SAMPLED_ELEMENTS = 32
"""The least size of a tensor's sample. Each element costs a cache miss."""
_ADDRESSES = 1 << 57
_Memory = ctypes.c_char * _ADDRESSES
_NBYTES = attrgetter("nbytes")


def sample(tensors: Sequence[Tensor]) -> bytes:
    """Return the samples of plain dense tensors. A tensor without storage has none."""
    return Sampler().sample(tensors)


def has_storage(tensor: Tensor) -> bool:
    """FSDP frees the storage of the parameters that it has gathered."""
    return bool(tensor.untyped_storage().data_ptr())


class Sampler:
    """Samples tensors again and again. It keeps no reference to them.

    Attributes:
        addresses: The address of each tensor of the latest call.
    """

    def __init__(self) -> None:
        self.addresses: list[int] = []
        self._memory: object = None
        """The addresses, sizes and contiguity of the tensors for which the next two attributes are valid."""
        self._viewed: list[int] = []
        """The indices of the tensors that are read through a view."""
        self._places: list[tuple[int, Any]] = []
        """The result of `_host_places` for the other tensors."""

    def sample(self, tensors: Sequence[Tensor]) -> bytes:
        """See the function `sample`."""
        self.addresses = list(map(Tensor.data_ptr, tensors))
        memory = self.addresses, list(map(_NBYTES, tensors)), list(map(Tensor.is_contiguous, tensors))
        if memory != self._memory:
            self._memory = None  # an interrupt may end the planning
            self._plan(tensors)
            self._memory = memory
        pieces: list[bytes] = []
        if self._viewed:
            pieces += _read_views([tensors[index] for index in self._viewed])
        pieces += (_read(word, indices) for word, indices in self._places)
        return b"".join(pieces)

    def _plan(self, tensors: Sequence[Tensor]) -> None:
        spans: list[int] = []
        self._viewed = []
        for index, tensor in enumerate(tensors):
            if not has_storage(tensor):
                continue
            if tensor.is_cpu and tensor.is_contiguous():
                spans += tensor.data_ptr(), tensor.nbytes, tensor.itemsize
            else:
                self._viewed.append(index)
        self._places = _host_places(tuple(spans))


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
