"""Asks this process's GPUs whether they have a sticky error, which every later call of CUDA returns.

Each library words such an error differently, and some hide it behind a status of their own.

The query never creates a context and never waits for a kernel. A failing driver may still block it, so it runs in a
thread with a timeout. It uses ctypes, because torch's `Stream.query` would hold the GIL while it is blocked.
"""

import ctypes
from functools import partial
from typing import NamedTuple, cast

from .devices import devices_with_context
from .timed_calls import call_with_timeout

ANSWER_S = 1.0
"""The timeout for the query, which normally takes microseconds."""

_WORKING = frozenset({0, 2, 600, *range(900, 909)})
"""The results of a working context: success, a lack of memory, unfinished work, and the errors of a graph's capture."""
_STICKY = frozenset({214, 220, 226, 700, 702, 709, 710, *range(714, 720), 721, 810, 911, 999})
"""The values of `cudaError_t` for faults of the memory, of NVLink or of a kernel, and for a lost context or GPU."""


class DeviceAnswer(NamedTuple):
    """sticky_error: the error in torch's words, as in `CUDA error: misaligned address`; None if the GPUs work."""

    sticky_error: str | None


def ask_devices() -> DeviceAnswer | None:
    """Return the GPUs' answer; None if no GPU has a context or can answer. This ends any capture of a CUDA graph."""
    try:
        devices = devices_with_context()
        if not devices:
            return None
        return cast("DeviceAnswer | None", call_with_timeout(partial(_query, devices), ANSWER_S, "device-query"))
    except Exception:  # a timeout, the limit of threads, or a build of torch without CUDA's shared library
        return None


def _query(devices: list[int]) -> DeviceAnswer | None:
    runtime = ctypes.CDLL(None)  # torch loads CUDA's runtime with RTLD_GLOBAL
    runtime.cudaGetErrorString.restype = ctypes.c_char_p
    for device in devices:
        code = runtime.cudaSetDevice(device)
        if code == 0:
            code = runtime.cudaStreamQuery(None)
        if code in _STICKY:
            return DeviceAnswer(f"CUDA error: {runtime.cudaGetErrorString(code).decode()}")
        if code not in _WORKING:
            return None
    return DeviceAnswer(None)
