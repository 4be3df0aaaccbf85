"""The bytes of a CPU tensor as a buffer, for system calls and hashes."""

import ctypes
import sys

from torch import Tensor

_WRITABLE = 0x200
"""PyBUF_WRITE of CPython's C interface."""
_FIRST = 1
"""An address: CPython takes 0 for a missing one."""

_memory_at = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)
_ADDRESSES: memoryview = _memory_at(_FIRST, sys.maxsize, _WRITABLE)
"""Only to be sliced. A slice costs a fifth of a call through ctypes, and that a fifth of the way over NumPy."""


def view_of(data: Tensor) -> memoryview:
    """The bytes of a contiguous CPU tensor, writable, for as long as the tensor is there."""
    begin = data.data_ptr() - _FIRST
    return _ADDRESSES[begin : begin + data.nbytes]
