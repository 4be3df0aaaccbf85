"""Finds the GPUs that this process uses, and waits for them. This module never imports torch.

The current device is no guide: it is 0 in every new thread and in a trainer that never sets it, and using it would
create a context on GPU 0 for each rank of the node.
"""

import sys
from typing import Any


def devices_with_context() -> list[int]:
    """Return the indices of the CUDA devices on which this process has a context."""
    torch: Any = sys.modules.get("torch")
    # A torch that is still being imported has no `cuda` yet.
    if not hasattr(torch, "cuda") or not torch.cuda.is_initialized():
        return []
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]


def await_queued_work() -> bool:
    """Wait for the work that the calling thread has queued on its current streams. An abort ends the wait.

    Other streams are not waited for: a receive that is pending there may depend on what this rank does next.

    Returns:
        Whether the process uses a GPU.
    """
    devices = devices_with_context()
    torch: Any = sys.modules.get("torch")
    if devices and not torch.cuda.is_current_stream_capturing():
        for index in devices:
            torch.cuda.current_stream(index).synchronize()
    return bool(devices)


def has_queued_work() -> bool:
    """Return whether a default stream has unfinished work. This would invalidate the capture of a CUDA graph."""
    torch: Any = sys.modules.get("torch")
    return not all(torch.cuda.default_stream(index).query() for index in devices_with_context())
