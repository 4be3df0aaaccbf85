"""Finds the GPUs that this process uses, and waits for them. This module never imports torch.

The current device is no guide: it is 0 in every new thread and in a trainer that never sets it, and using it would
create a context on GPU 0 for each rank of the node.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from ...protocol.messages.agent_rank import UsesGpu


def uses_cuda() -> bool:
    """Return whether this process has initialised CUDA."""
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)
    return is_initialized is not None and bool(is_initialized())


def has_memory_statistics() -> bool:
    """Return whether CUDA's allocator reports its memory. A `CUDAPluggableAllocator` does not."""
    cuda: Any = sys.modules["torch.cuda"]
    return cuda.get_allocator_backend() != "pluggable"


def used_devices() -> list[int]:
    """Return the GPUs on which torch holds memory, the one with the most first; none if CUDA is not initialised.

    The current device is only the fallback.
    """
    if not uses_cuda():
        return []
    cuda: Any = sys.modules["torch.cuda"]
    if not has_memory_statistics():
        return devices_with_context() or [cuda.current_device()]
    reserved: dict[int, int] = {device: cuda.memory_reserved(device) for device in range(cuda.device_count())}
    used = [device for device, nbytes in reserved.items() if nbytes]
    return sorted(used, key=lambda device: -reserved[device]) or [cuda.current_device()]


def devices_with_context() -> list[int]:
    """Return the GPUs on which this process has a CUDA context. This is much cheaper than `used_devices`."""
    if not uses_cuda():
        return []
    torch: Any = sys.modules["torch"]
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]


def report_gpu(send: Callable[[UsesGpu], object]) -> bool:
    """Report this process's GPU, if it has one, for the agent's health checks. Return whether the report is final.

    `used_devices` would wait for the allocator's lock, which a main thread may hold while it hangs.
    """
    with suppress(Exception):  # no GPU has a context, or the GPU has failed
        devices = devices_with_context()
        local_rank = int(os.environ["LOCAL_RANK"])
        device = local_rank
        if device not in devices:
            device = max(devices)  # an unintended context is on GPU 0
        cuda: Any = sys.modules["torch.cuda"]
        send(UsesGpu(f"GPU-{cuda.get_device_properties(device).uuid}"))
        return device == local_rank or cuda.device_count() == 1
    return False


class GpuReporter:
    """Reports each change of this process's GPU, and leaves the driver alone once the report is final."""

    def __init__(self, send: Callable[[UsesGpu], object]) -> None:
        self._send_once = cache(send)
        self._is_final = False

    def poll(self) -> None:
        if not self._is_final:
            self._is_final = report_gpu(self._send_once)


def select_device_with_context() -> None:
    """Make a GPU that has a context the calling thread's device, so that a CUDA call creates no context on GPU 0."""
    if devices := devices_with_context():
        with suppress(RuntimeError):  # the device has failed
            sys.modules["torch"].cuda.set_device(devices[0])


def await_queued_work() -> None:
    """Wait for the work that the calling thread has queued on its current CUDA streams. An abort ends the wait.

    Other streams are not waited for: a receive that is pending there may depend on what this rank does next.
    """
    devices = devices_with_context()
    torch: Any = sys.modules.get("torch")
    if devices and not torch.cuda.is_current_stream_capturing():
        for index in devices:
            torch.cuda.current_stream(index).synchronize()


def has_queued_work() -> bool:
    """Return whether a default stream has unfinished work. This would invalidate the capture of a CUDA graph."""
    torch: Any = sys.modules.get("torch")
    return not all(torch.cuda.default_stream(index).query() for index in devices_with_context())
