"""Detects GPU state that may come from an aborted collective. This module never imports torch.

After an error or a timeout, torch's watchdog may abort an NCCL communicator (TORCH_NCCL_ASYNC_ERROR_HANDLING 1 and 2).
The collective then ends with incomplete data, the kernels behind it run, and no wait for the device raises an error.
The watchdog records the error in the backend before it aborts, so a check after the wait finds it.
"""

import sys
from contextlib import suppress
from typing import Any


def check_collectives() -> None:
    """Check the GPU backends of all process groups. Call this after waiting for the device.

    Raises:
        torch.distributed.DistBackendError: A backend has recorded an error.
    """
    for name, error in recorded_errors():
        raise sys.modules["torch"].distributed.DistBackendError(
            f"a collective of process group {name!r} has failed with {error}, so tensors on the GPU may hold "
            "incomplete results and must not be saved; resume from the last checkpoint"
        )


def recorded_errors() -> list[tuple[str, str]]:
    """Return the name and the `ErrorType` of each process group whose GPU backend has failed. Makes no CUDA call."""
    torch: Any = sys.modules.get("torch")
    world: Any = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    if world is None or not torch.cuda.is_initialized():
        return []
    found: list[tuple[str, str]] = []
    for group, name in list(world.pg_names.items()):
        error = "SUCCESS"
        with suppress(AttributeError, RuntimeError):  # no backend for GPUs, or one that records no errors
            backend = group._get_backend(torch.device("cuda"))
            error = getattr(backend, "wrapped_pg", backend).get_error().name
        if error != "SUCCESS":
            found.append((name, error))
    return found
