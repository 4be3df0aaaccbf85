"""Finds a main thread that the abort has not unblocked, so that its process is replaced instead of waited for.

After the abort, `recovery_timeout` applies to the main thread while

- it is in a function of torch.distributed, for example in the initialisation of a communicator;
- it runs no Python and the GPU has not finished its queued work, as in `.item()` behind a collective that goes on;
- it runs no Python outside of any section, pause or import, unless `hard_timeout` is off.

A thread inside `atomic()`, one that runs Python, and long native calls that the trainer has announced are left to the
hang timeouts. If the GIL is held, this watch cannot run, and the agent acts instead (`agent/machine/held_gil.py`).
"""

import sys
import threading
from contextlib import suppress
from time import monotonic_ns
from typing import Any

from ....protocol.host.background import start_thread
from ....protocol.settings import OFF, Settings
from ...collectives.deadlines import StepDeadlines
from ...collectives.devices import used_devices, uses_cuda
from ...cpython.frames import callers, main_frame, module_of
from ...shared.beat_page import BeatPage
from .interrupt import FunctionCall

IN_DISTRIBUTED = "its call into torch.distributed"
ON_GPU = "the GPU work that was queued before the abort"
IN_NATIVE_CODE = "a call into native code that ignores the interrupt"

COMMUNICATING = frozenset(f"torch.distributed.{name}" for name in ("distributed_c10d", "_functional_collectives"))
"""Modules whose functions communicate, and never call the trainer's code."""
DDP_SETUP = frozenset({"_verify_param_shape_across_processes", "_sync_params_and_buffers"})
"""The functions in which DistributedDataParallel makes the first use of a communicator."""


class BlockedWatch:
    """Detects a main thread that stays blocked after a round's abort. Used by the runtime thread only."""

    def __init__(self, call: FunctionCall, deadlines: StepDeadlines, page: BeatPage, settings: Settings) -> None:
        self._call = call
        self._deadlines = deadlines
        self._page = page
        self._kills = settings.hard_timeout != OFF
        self._step = ""
        self._probe: threading.Thread | None = None

    def poll(self, *, ran_python: bool) -> None:
        """Start or end the blocked main thread's deadline. `ran_python`: it has run Python since the last call."""
        step = self._blocked_step(ran_python)
        if step != self._step:
            self._deadlines.end(self._step)
            self._step = step
        if step:
            self._deadlines.begin(step)
        self._deadlines.flush()

    def _blocked_step(self, ran_python: bool) -> str:
        call = self._call
        if call.wanted is None or not call.inside or call.depth or not self._deadlines.aborted:
            return ""
        stack = [(module_of(frame), frame.f_code.co_name) for frame in callers(main_frame())]
        if any(module in COMMUNICATING or function in DDP_SETUP for module, function in stack):
            return IN_DISTRIBUTED
        if ran_python:
            return ""
        beat = self._page.read()
        imports = any(function == "_find_and_load" for _, function in stack)
        if self._kills and not (beat.sections or beat.pause_until_ns > monotonic_ns() or imports):
            return IN_NATIVE_CODE
        return ON_GPU if self._gpu_is_busy() else ""

    def _gpu_is_busy(self) -> bool:
        if self._probe is None and uses_cuda():
            self._probe = start_thread("perdure-gpu-probe", _synchronize)
        return self._probe is not None and self._probe.is_alive()


def _synchronize() -> None:
    torch: Any = sys.modules["torch"]
    with suppress(RuntimeError):  # the health check reports CUDA errors
        for device in used_devices():
            torch.cuda.synchronize(device)
