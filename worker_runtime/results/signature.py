"""64 bits that stand for all bits of a tensor. Equal tensors have equal ones; one changed element changes them always,
and any other difference nearly always. Floats that differ in their bits differ here, too: 0.0 and -0.0, and two NaNs.
"""

from ctypes import c_char
from typing import Any

import torch
import xxhash
from torch import Tensor

COLUMNS = 1024
"""Of the table into which a device that is no processor puts a tensor."""
PIECE_ROWS = 2048
"""Rows that are summed at once. torch sums an int64 copy of its input, which takes 16 MiB for this many rows."""
INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""By their bytes."""


def local_part(tensor: Tensor) -> Tensor:
    """What this rank holds of a distributed tensor, and all of another one, in the same memory."""
    local: Any = tensor.detach()
    if hasattr(local, "to_local"):
        local = local.to_local()
    # What a functional collective returns only stands for its result.
    return local.trigger_wait() if hasattr(local, "trigger_wait") else local


def signature(tensor: Tensor) -> Tensor:
    """One int64 on the device of `tensor`, for which nobody has to wait. Of a distributed tensor: this rank's part"""
    tensor = local_part(tensor)
    if tensor.layout is not torch.strided:
        tensor = tensor.to_dense()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    flat = tensor.resolve_neg().reshape(-1)
    if tensor.device.type != "cpu" or type(flat) is not Tensor:  # a subclass may have no memory of its own
        return weighted_sum(flat.view(INTEGERS[flat.element_size()]))
    flat = flat.contiguous()  # an expanded gradient has one number in memory for many
    # Not by numpy(): what that has seen can never be resized again, as FSDP does. And a sum takes a processor some 50
    # times as long, unless the integers have 8 bytes.
    digest = xxhash.xxh3_64_intdigest((c_char * flat.nbytes).from_address(flat.data_ptr()))
    return torch.tensor(digest - (1 << 63))


def weighted_sum(integers: Tensor) -> Tensor:
    """Of all elements, modulo 2 ** 64. Each has an odd weight of its own, so that an exchange of two is seen.

    The sums of rows and columns are weighted in place of the elements: weights for all would need several times the
    memory of the tensor.
    """
    rows = integers.numel() // COLUMNS
    table, rest = integers[: rows * COLUMNS].view(rows, COLUMNS), integers[rows * COLUMNS :]
    numbers = torch.arange(max(rows, COLUMNS), device=integers.device)
    total = (rest * (2 * (rows * COLUMNS + numbers[: rest.numel()]) + 1)).sum()
    column_weights = 2 * rows * numbers[:COLUMNS]
    for start in range(0, rows, PIECE_ROWS):
        piece = table[start : start + PIECE_ROWS].long()
        row_weights = 2 * numbers[start : start + len(piece)] + 1
        total = total + (piece.sum(1) * row_weights).sum() + (piece.sum(0) * column_weights).sum()
    return total
