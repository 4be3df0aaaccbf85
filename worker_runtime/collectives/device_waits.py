"""Measures how long a GPU waits for other ranks, as the time between two CUDA events around each wait.

A wait for an NCCL collective returns to Python at once and blocks a stream instead. Only waits of the compute stream
count, because communication on other streams overlaps with the rank's own work. The host never waits for an event: each
later call collects the pairs that have completed.
"""

import sys
from collections import deque
from collections.abc import Callable
from typing import Any

from ...protocol.optional.switches import STRAGGLER_TIMING
from .devices import devices_with_context, has_memory_statistics

MAX_PENDING_PAIRS = 1000
"""The maximum number of pending event pairs. Further waits are not measured while it is exceeded."""


class DeviceWaits:
    """Measures the waits of the GPU that holds most of this process's memory.

    `add` is called with the nanoseconds of each wait, some steps later.
    """

    def __init__(self, add: Callable[[int], None]) -> None:
        self._add = add
        self._pairs: deque[tuple[Any, Any]] = deque()
        self._free: list[Any] = []
        self._stream: Any = None
        """The compute stream: the one that was current at the last backward pass, or else the default stream."""
        self._broken = False

    @property
    def in_use(self) -> bool:
        """Whether this process has allocated memory on a GPU."""
        if self._stream is None and (devices := devices_with_context()):
            cuda = _cuda()
            if not has_memory_statistics():
                return False  # the GPU in use is unknown, so only the host's waits are measured
            device = max(devices, key=cuda.max_memory_reserved)
            self._stream = cuda.default_stream(device) if cuda.max_memory_reserved(device) else None
        return self._stream is not None

    @STRAGGLER_TIMING.local()
    def note_compute_stream(self) -> None:
        """Take the calling thread's current stream as the compute stream, unless it is capturing a graph."""
        if self.in_use and not _cuda().is_current_stream_capturing():
            self._stream = _cuda().current_stream(self._stream.device)

    @STRAGGLER_TIMING.local()
    def begin(self, stream: Any = None) -> Any:
        """Record and return a CUDA event before `stream` (default: current) waits. None: the wait is not measured."""
        if (
            not self.in_use
            or self._broken
            or len(self._pairs) > MAX_PENDING_PAIRS
            or _cuda().is_current_stream_capturing()
        ):
            return None
        waiting = _cuda().current_stream(self._stream.device) if stream is None else stream
        return self._record() if waiting == self._stream else None

    @STRAGGLER_TIMING.local()
    def end(self, began: Any) -> None:
        """Record a CUDA event after a stream's wait, and collect finished measurements. `began` comes from `begin`."""
        try:
            self._pairs.append((began, self._record()))
            while self._pairs and self._pairs[0][1].query():
                pair = self._pairs.popleft()
                self._add(int(1e6 * pair[0].elapsed_time(pair[1])))
                self._free += pair
        except RuntimeError:
            # The device has failed. The trainer's next CUDA call reports that at a more useful place.
            self._pairs.clear()
            self._broken = True

    def _record(self) -> Any:
        event = self._free.pop() if self._free else _cuda().Event(enable_timing=True)
        event.record(self._stream)
        return event


def _cuda() -> Any:
    return sys.modules["torch"].cuda
