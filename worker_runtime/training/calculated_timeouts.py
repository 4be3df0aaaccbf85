"""The timeouts that a script calculates from its own durations, as with NVRx's `calculate_and_set_*` methods.

Each rank sends its values to the controller, which applies the largest (`policies/diagnosis/learned_limits.py`). NVRx
uses a collective for that, which would block a script that makes the call on one rank only.

Timeouts are named after their section or their setting.
"""

import os
from collections.abc import Iterable, Mapping

from ...protocol.control.script_requests import CalculatedTimeouts
from ..rank.link.supervision import supervision
from ..shared.beat_page import W_ROUND, W_SAFETY_FACTOR
from ..shared.section_times import longest_times
from .job_requests import request_timeouts


class ScriptTimeouts:
    """The timeouts that this process has calculated or loaded."""

    def __init__(self) -> None:
        self.limits: dict[str, float] = {}
        self._sent_in: tuple[int, int] | None = None

    def calculate(self, names: Iterable[str], also_seen: Mapping[str, float]) -> None:
        """Set each timeout to `safety_factor` times its longest duration, averaged with its last value as in NVRx.

        also_seen: durations that the heartbeat page lacks.
        """
        page = supervision().page
        longest = longest_times(page)
        factor = page.words[W_SAFETY_FACTOR] / 1000
        for name in names:
            limit_s = factor * max(longest[name], also_seen.get(name, 0.0))
            self.limits[name] = (limit_s + self.limits.get(name, limit_s)) / 2
        self._send()

    def load(self, limits: Mapping[str, float]) -> None:
        if limits:
            self.limits.update(limits)
            self._send()

    def follow_round(self) -> None:
        """Send the timeouts again if another round has begun, because each begins with the job's settings."""
        if self.limits and self._sent_in != _round():
            self._send()

    def _send(self) -> None:
        self._sent_in = _round()
        request_timeouts(CalculatedTimeouts(self._sent_in[0], int(os.environ.get("RANK", 0)), self.limits))


def _round() -> tuple[int, int]:
    """Return the round's number, and that of the heartbeat page, which also changes when a function begins."""
    return int(os.environ.get("PERDURE_ROUND", 0)), supervision().page.words[W_ROUND]
