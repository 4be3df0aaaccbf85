"""The futex system call, for which libc has no wrapper: sleep until a 32-bit word in memory changes."""

import ctypes
import os

NUMBER = {"x86_64": 202, "aarch64": 98}.get(os.uname().machine)
"""The system call number, or None on an unknown architecture, where this module's functions must not be called."""

_WAIT = 0
_WAKE = 1

_libc = ctypes.CDLL(None, use_errno=True)


def wait(address: int, value: int) -> None:
    """If the futex word at `address` equals `value`, sleep until `wake`. Wake-ups may be spurious, so recheck it."""
    _call(address, _WAIT, value)


def wake(address: int) -> None:
    """Wake one thread that sleeps on the futex at `address`, in this process or another one."""
    _call(address, _WAKE, 1)


def _call(address: int, operation: int, value: int) -> None:
    _libc.syscall(NUMBER, ctypes.c_void_p(address), operation, ctypes.c_uint32(value), None, None, 0)
