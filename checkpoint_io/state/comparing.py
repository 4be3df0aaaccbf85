"""Compares tensors bit for bit, and other values, with a bounded amount of extra memory."""

import pickle
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from .subclasses import plain_parts

_BLOCK_ELEMENTS = 1 << 22
_SAMPLE_ELEMENTS = 256


def is_same_view(one: Tensor, other: Tensor) -> bool:
    """Whether two plain tensors that start at the same address are interchangeable, as tied weights are."""
    return _view(one) == _view(other)


def _view(tensor: Tensor) -> tuple[object, ...]:
    return tensor.device, tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()


def memory_of(tensor: Tensor) -> tuple[object, ...]:
    """Return a key that is equal for two dense tensors if they are the same view of the same memory."""
    return tuple((each.data_ptr(), _view(each)) for each in plain_parts(tensor))


def overlaps_itself(tensor: Tensor) -> bool:
    """Whether two elements of the tensor may share memory."""
    dims = sorted((step, size) for size, step in zip(tensor.shape, tensor.stride(), strict=True) if size > 1)
    if not tensor.numel():
        return False
    reached = 0
    for step, size in dims:
        if step <= reached:
            return True
        reached += (size - 1) * step
    return False


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the elements of a plain tensor as a vector of bytes, which is a view if possible."""
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride(0) != 1:  # `contiguous` accepts any stride for a single element
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def blocks_of(tensor: Tensor, most_elements: int = _BLOCK_ELEMENTS) -> Iterator[Tensor]:
    """Yield views that cover a plain tensor in order, and are small enough to copy."""
    if tensor.numel() <= most_elements:
        yield tensor
        return
    rows = most_elements * len(tensor) // tensor.numel()
    for at in range(0, len(tensor), rows or 1):
        yield from blocks_of(tensor[at : at + rows] if rows else tensor[at], most_elements)


def same_bits(one: Tensor, other: Tensor, *casts: torch.dtype) -> bool:
    """Whether this rank's data of two tensors is identical, after converting `one` to each of `casts` in turn."""
    if one is other and not casts:
        return True
    ours = plain_parts(one)
    theirs = plain_parts(other)
    if (casts[-1] if casts else one.dtype) != other.dtype or [e.shape for e in ours] != [e.shape for e in theirs]:
        return False
    if memory_of(one) == memory_of(other):
        return True
    casts = casts if len(ours) == 1 else ()  # the dtype of a quantized tensor is not that of its parts
    for part, other_part in zip(ours, theirs, strict=True):
        for block, other_block in zip(blocks_of(part.detach()), blocks_of(other_part.detach()), strict=True):
            for dtype in casts:
                block = block.to(dtype)
            if not torch.equal(bytes_of(block).to(other_block.device), bytes_of(other_block)):
                return False
    return True


def sample_of(tensor: Tensor) -> bytes:
    """Return a few hundred elements that are spread over this rank's data. Their places depend only on the shape."""
    found = b""
    for part in plain_parts(tensor):
        step = part.numel() // _SAMPLE_ELEMENTS | 1
        if step > 1 and part.is_contiguous():
            part = part.detach().reshape(-1)[::step]
        elif step > 1:
            places = torch.arange(0, part.numel(), step, device=part.device)
            index = list[Tensor]()
            for size in reversed(part.shape):
                index.insert(0, places % size)
                places = places // size
            part = part.detach()[tuple(index)]
        found += bytes_of(part).cpu().numpy().tobytes()
    return found


def same_value(one: Any, other: Any) -> bool:
    """Whether two values are equal or have the same pickle, which covers NaN, arrays and classes without `==`."""
    with suppress(Exception):
        if one is other or one == other:
            return True
    with suppress(Exception):
        return pickle.dumps(one) == pickle.dumps(other)
    return False
