"""Shows whether a GPU had finished its work before an abort, without making the host wait for it.

A stream copies a number to pinned memory when it reaches a *mark*. Unlike a CUDA event, that can be read in any thread,
during the capture of a graph, and after the device has failed. This module never imports torch.
"""

import sys
from functools import cache
from time import monotonic, sleep
from typing import Any

from ...checkpoint_io.collective_errors import recorded_errors

POLL_S = 0.001


@cache
def pinned_bytes(owner: object, size: int) -> Any:
    """Return a tensor that is never freed, because that would abort the process after a CUDA error."""
    torch: Any = sys.modules["torch"]
    with torch.inference_mode(mode=False):
        memory = torch.zeros(size, dtype=torch.uint8, device="cpu")
        try:
            return memory.pin_memory()
        except RuntimeError:  # each copy will wait instead
            return memory


class StreamMark:
    """One place of the step, as of the latest call of `queue`. The other methods are for any thread."""

    def __init__(self) -> None:
        self._number = 0
        self._arrived: Any = [0]
        self._is_late = False

    def queue(self, device: Any) -> None:
        """Put the mark behind the work on the device's current stream."""
        torch: Any = sys.modules["torch"]
        target = pinned_bytes(self, 8).view(torch.int64)
        self._arrived = target.numpy()
        self._is_late = False
        self._number += 1
        target.copy_(torch.full((1,), self._number, device=device), non_blocking=True)

    @property
    def is_reached(self) -> bool:
        return self._arrived[0] == self._number

    @property
    def is_trusted(self) -> bool:
        """Whether the work before the mark has finished, and no abort has ended it."""
        return self.is_reached and not self._is_late and not recorded_errors()

    def expire(self, wait_s: float = 0.0) -> None:
        """Distrust the mark unless it is reached within `wait_s`, because an abort follows."""
        deadline = monotonic() + wait_s
        while not self.is_reached and monotonic() < deadline:
            sleep(POLL_S)
        if not self.is_reached:
            self._is_late = True


after_backward = StreamMark()
"""Follows collectives that another rank's abort could end, so it expires when the interrupt arrives."""
after_update = StreamMark()
"""No collective is launched between the vote and this mark, so it expires only at this rank's own abort."""
