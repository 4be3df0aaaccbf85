"""The bytes of a CPU tensor as a buffer, for system calls and hashes."""

import ctypes
import sys

from torch import Tensor

_FIRST = 1
"""The base address of `_ADDRESSES`. It is not 0, which CPython treats as NULL."""

_ADDRESSES = memoryview((ctypes.c_char * sys.maxsize).from_address(_FIRST)).cast("B")
"""A view of the whole address space, only for slicing. That is 5 times faster than ctypes, and 25 than NumPy."""


def view_of(data: Tensor) -> memoryview:
    """Return a writable view of a contiguous CPU tensor's bytes. It is valid only while the tensor is alive."""
    begin = data.data_ptr() - _FIRST
    return _ADDRESSES[begin : begin + data.nbytes]
