"""Chooses a few of many tensors, and a few elements of each, spread over its rows and columns.

The samples are views, which one `cat` for each device and type collects. The views are not cached, because they would
keep memory alive that the trainer offloads.
"""

from collections.abc import Collection, Sequence
from functools import lru_cache
from itertools import chain, groupby, islice
from math import gcd
from operator import attrgetter

import torch
from torch import Tensor

from ....checkpoint_io.saving.copying import is_raw_memory
from ....checkpoint_io.state.garbage import collection_paused

SAMPLED_ELEMENTS = 32
"""The least size of a tensor's sample. Each element costs a cache miss."""
SPREAD_TENSORS = 8


def spread[T](items: Collection[T], least: int = SPREAD_TENSORS) -> list[T]:
    """Return about `least` evenly spaced items, or all if there are fewer than twice as many."""
    return list(islice(items, 0, None, _spacing(len(items), least)))


def representatives(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Choose tensors that show a write to a whole model, to one kind of layer, or to a tensor of its own shape."""
    kinds = {(tensor.size(), tensor.requires_grad): tensor for tensor in tensors}
    return [*kinds.values(), *spread(tensors)]


@collection_paused()
def samples_of(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return vectors with the samples of plain dense tensors that have their storage.

    Hashes of the result are stored (`own_loop/skipped_changes.py`), so the order of the elements must stay: contiguous
    tensors on the CPU come last, grouped by the size of their elements.
    """
    vectors: list[Tensor] = []
    with torch.no_grad():
        for group in _grouped(tensors):
            vectors.append(torch.cat([tensor.as_strided(*_layout(tensor.shape, tensor.stride())) for tensor in group]))
    return vectors


def first_differing(tensors: Sequence[Tensor], old: bytes, new: bytes) -> Tensor | None:
    """Return a tensor whose sample differs, given the bytes of two results of `samples_of(tensors)`."""
    start = 0
    for tensor in chain.from_iterable(_grouped(tensors)):
        (count,), _ = _layout(tensor.shape, tensor.stride())
        end = start + count * tensor.itemsize
        if old[start:end] != new[start:end]:
            return tensor
        start = end
    return None


def _grouped(tensors: Sequence[Tensor]) -> list[list[Tensor]]:
    by_type: dict[object, list[Tensor]] = {}
    by_size: dict[int, list[Tensor]] = {}
    for tensor in tensors:
        if tensor.is_cpu and is_raw_memory(tensor):
            by_size.setdefault(tensor.itemsize, []).append(tensor)
        else:
            by_type.setdefault((tensor.device, tensor.dtype), []).append(tensor)
    groups = (*by_type.values(), *by_size.values())
    return [list(run) for group in groups for _, run in groupby(group, attrgetter("dtype"))]


@lru_cache(maxsize=4096)
def _layout(shape: torch.Size, strides: tuple[int, ...]) -> tuple[tuple[int], tuple[int]]:
    """Return the size and the stride of a tensor's sample. If its memory has gaps, that is of its longest even run."""
    runs = [(min(shape.numel(), 1), 1)]
    for stride, length in sorted(zip(strides, shape, strict=True)) if shape.numel() else ():
        count, unit = runs[-1]
        if stride and length > 1:
            runs.append((count * length, unit) if stride == count * unit else (length, stride))
    count, unit = max(runs)
    spacing = _spacing(count, SAMPLED_ELEMENTS)
    return (-(-count // spacing),), (spacing * unit,)


def _spacing(count: int, least: int) -> int:
    spacing = max(count // least, 1)
    while gcd(spacing, count) > 1:  # or all elements might be in one column
        spacing -= 1
    return spacing
