"""Finds out whether a rank lacks GPU memory because other processes hold it, such as those that a job has left behind.

The error of torch's allocator has the figures. The driver, NCCL and cuBLAS give none, so the GPU is asked.
"""

import sys
from typing import Any

from ...protocol.error_texts import OUTSIDE_TORCH_SHARE, is_gpu_occupied
from .devices import devices_with_context
from .sticky_errors import ANSWER_S
from .timed_calls import call_with_timeout


def finds_gpu_occupied(message: str) -> bool:
    """Return whether other processes explain the lack of GPU memory that `message` reports."""
    if "CUDA out of memory" in message:
        return is_gpu_occupied(message)
    try:
        if not devices_with_context():
            return "CUDA error: out of memory" in message  # not even a context has fitted
        return bool(call_with_timeout(_is_much_held_outside_torch, ANSWER_S, "memory-query"))
    except Exception:  # a timeout, a failed GPU, or an allocator without statistics
        return False


def _is_much_held_outside_torch() -> bool:
    cuda: Any = sys.modules["torch.cuda"]
    reserved: dict[int, int] = {device: cuda.memory_reserved(device) for device in devices_with_context()}
    device = max(reserved, key=lambda device: (reserved[device], device))  # an unintended context is on GPU 0
    free, total = cuda.mem_get_info(device)
    return total - free - reserved[device] > OUTSIDE_TORCH_SHARE * total
