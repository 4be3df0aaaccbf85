"""A checksum of all bytes of a tensor that a GPU and the host compute alike.

The bytes are viewed as a nearly square matrix of 64-bit words. The checksum covers the sum of each row and each column,
modulo 2 ** 64, and the words that are left over. A change goes unnoticed only if it cancels out in every row and every
column, which takes at least four words. The GPU reads its own memory twice, and transfers only the sums.
"""

from collections.abc import Mapping
from math import isqrt

import numpy as np
import torch
from torch import Tensor
from xxhash import xxh3_128_digest

from ..state.memory import view_of
from .copying import as_raw_tensors, is_raw_memory

_WORD = 8


def is_summable(tensor: Tensor) -> bool:
    return is_raw_memory(tensor) and not (tensor.nbytes % _WORD or tensor.storage_offset() * tensor.itemsize % _WORD)


def _shape(words: int) -> tuple[int, int]:
    columns = isqrt(words) | 1  # odd, so that the matrix does not line up with the tensor's own rows
    return words // columns, columns


def sum_on_devices(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return the checksum of each summable tensor. Waits once for the current stream of each device."""
    found: dict[str, bytes] = {}
    for device in {tensor.device for tensor in tensors.values()}:
        with as_raw_tensors():
            sums = {name: _sums(tensor) for name, tensor in tensors.items() if tensor.device == device}
            joined = torch.cat([part for parts in sums.values() for part in parts])
            host = torch.empty(len(joined), dtype=torch.int64, device="cpu").copy_(joined)
            pieces = host.split_with_sizes([sum(map(len, parts)) for parts in sums.values()])
            found |= {name: xxh3_128_digest(view_of(piece)) for name, piece in zip(sums, pieces, strict=True)}
    return found


def _sums(tensor: Tensor) -> list[Tensor]:
    words = tensor.detach().view(-1).view(torch.uint8).view(torch.int64)
    rows, columns = _shape(len(words))
    matrix = words[: rows * columns].view(rows, columns)
    return [matrix.sum(1), matrix.sum(0), words[rows * columns :]]


def sum_on_host(data: memoryview) -> bytes:
    """Return the checksum of a tensor's bytes, without calling torch or holding the GIL."""
    words = np.frombuffer(data, np.int64)
    rows, columns = _shape(len(words))
    matrix = words[: rows * columns].reshape(rows, columns)
    return xxh3_128_digest(np.concatenate([matrix.sum(1), matrix.sum(0), words[rows * columns :]]).tobytes())
