"""Keeps a live CUDA graph from blocking `destroy_process_group` after a framework's training.

NCCL does not destroy a communicator while a graph contains one of its operations. Whether a graph does is not visible,
and a script may still replay one that does not. So the graphs are reset only once a shutdown is blocked, which needs
another thread. Resetting them before every shutdown was rejected for that reason.

The script may destroy its groups after the last round, so these patches last as long as the process.
"""

import sys
from collections.abc import Callable
from functools import cache
from threading import Timer
from typing import Any

from ...protocol.patching.patches import PERMANENT
from ..collectives.devices import devices_with_context
from ..rank.reuse.graphs import CAPTURE, CapturedGraphs
from .job_requests import report_warning

BLOCKED_S = 5.0
"""How long the shutdown of one process group may take before the graphs are reset."""


class LastGraphs:
    """The CUDA graphs that this process has captured while it had a communicator."""

    is_training_over = False
    """Whether the framework needs no graph any more. Until then, a slow shutdown resets none."""
    captured = CapturedGraphs()


@cache
def watch_graphs() -> None:
    """Follow the captures and the shutdowns from now on. Call this after torch is imported."""
    torch: Any = sys.modules["torch"]
    PERMANENT.decorate(torch.cuda.CUDAGraph, "capture_begin", LastGraphs.captured.makers[CAPTURE])
    PERMANENT.decorate(torch.distributed.ProcessGroup, "shutdown", _around_shutdown)


def _around_shutdown(original: Callable[..., Any]) -> Callable[..., Any]:
    # For a subclass in Python, pybind11 calls the Python method again unless the calling frame has its name.
    def shutdown(group: Any) -> None:
        if not LastGraphs.is_training_over or not LastGraphs.captured.may_block:
            original(group)
            return
        timer = Timer(BLOCKED_S, _reset_graphs)
        try:
            timer.start()
        except RuntimeError:  # Python 3.12 starts no thread in an exit handler
            _reset_graphs()
        try:
            original(group)
        finally:
            timer.cancel()
        if timer.is_alive():
            timer.join(BLOCKED_S)
        LastGraphs.captured.forget_compiled()

    return shutdown


def _reset_graphs() -> None:
    # A new thread would otherwise create a context on the first GPU.
    sys.modules["torch"].cuda.set_device(min(devices_with_context(), default=-1))
    LastGraphs.captured.destroy()
    report_warning(
        "destroy_process_group waits for any CUDA graph that contains a collective, so perdure has reset the graphs "
        "that were still alive after the training: to avoid this, delete them in on_train_end"
    )
