"""Checksums of all bytes of a tensor, for which its GPU transfers only a few sums.

`hash_on_devices` proves that two ranks hold the same bytes. It is a multilinear hash: the bytes are viewed as rows of
32-bit integers, and each row is multiplied with four vectors of random 64-bit keys, modulo 2 ** 64. Two different
integers differ by a number that 2 ** 32 does not divide, so that number times a key is spread evenly over at least
2 ** 33 values. Any two different rows that were not derived from the keys therefore have the same four sums with a
probability of at most 2 ** -132. A digest of 128 bits combines the sums. Unlike a plain sum, this has no blind spot
for swapped elements or flipped signs.

`sum_on_devices` notices that a tensor was written during its copy. It causes a tenth of the memory traffic, and the
host can repeat it. The bytes are viewed as a nearly square matrix of 64-bit words. The checksum covers the sum of each
row and each column, modulo 2 ** 64, and the words that are left over. A change goes unnoticed only if it cancels out in
every row and every column, which takes at least four words.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from math import isqrt

import numpy as np
import torch
from torch import Tensor
from xxhash import xxh3_128_digest

from ..state.comparing import blocks_of, bytes_of
from ..state.memory import view_of
from .copying import as_raw_tensors, is_raw_memory

_BLOCK_BYTES = 8 << 20
"""Bytes that are hashed at once. Their products take eight times as much."""
_KEYS = 4
_ROW = 1 << 16
"""Integers per row of the hash."""
_WORD = 8


def reduce_on_devices(tensors: Mapping[str, Tensor], reduce: Callable[[Tensor], Iterable[Tensor]]) -> dict[str, bytes]:
    """Return a digest of the vectors to which `reduce` reduces each tensor. Waits once for each device's stream."""
    found: dict[str, bytes] = {}
    for device in {tensor.device for tensor in tensors.values()}:
        with as_raw_tensors():
            vectors = {name: list(reduce(tensor)) for name, tensor in tensors.items() if tensor.device == device}
            host = torch.cat([part for parts in vectors.values() for part in parts]).cpu()
            pieces = host.split_with_sizes([sum(map(len, parts)) for parts in vectors.values()])
            found |= {name: xxh3_128_digest(view_of(piece)) for name, piece in zip(vectors, pieces, strict=True)}
    return found


def hash_on_devices(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return the hash of each tensor's bytes, whatever its strides. Needs about 100 MiB on each device meanwhile."""

    @cache
    def keys_on(device: torch.device) -> Tensor:
        keys = np.random.PCG64(0).random_raw((_KEYS, _ROW)).view(np.int64)
        return torch.as_tensor(keys, device="cpu").to(device, non_blocking=True)

    return reduce_on_devices(tensors, lambda tensor: _keyed_sums(tensor, keys_on(tensor.device)))


def _keyed_sums(tensor: Tensor, keys: Tensor) -> Iterator[Tensor]:
    size = torch.int32.itemsize
    for piece in blocks_of(tensor, _BLOCK_BYTES // tensor.itemsize):
        data = bytes_of(piece)
        padding = -len(data) % (_ROW * size)
        if padding or data.storage_offset() % size:
            data = torch.nn.functional.pad(data, (0, padding))  # the copy is aligned
        rows = data.view(torch.int32).view(-1, 1, _ROW)
        yield (rows * keys).sum(2).view(-1)


def is_summable(tensor: Tensor) -> bool:
    return is_raw_memory(tensor) and not (tensor.nbytes % _WORD or tensor.storage_offset() * tensor.itemsize % _WORD)


def _shape(words: int) -> tuple[int, int]:
    columns = isqrt(words) | 1  # odd, so that the matrix does not line up with the tensor's own rows
    return words // columns, columns


def sum_on_devices(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return the checksum of each summable tensor."""
    return reduce_on_devices(tensors, _sums)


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
